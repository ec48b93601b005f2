"""Starts trainings in other processes, and stores each result as it arrives."""

import json
import os
import pathlib
import subprocess
import sys
import threading

import common

from accuracy_parts.runs import Run

ROOT = common.RESULTS.parents[1]
ENVIRON = {
    "PYTHONPATH": ":".join(str(ROOT / folder) for folder in ("", "benchmarks", "examples")),
    "TF_ENABLE_ONEDNN_OPTS": "1",
    "TF_CPP_MIN_LOG_LEVEL": "2",
    **dict.fromkeys(("TF_NUM_INTRAOP_THREADS", "TF_NUM_INTEROP_THREADS", "OMP_NUM_THREADS"), "1"),
}
_lock = threading.Lock()


def stored(path: pathlib.Path) -> dict[Run, dict]:
    rows = json.loads(path.read_text())["runs"] if path.exists() else []
    return {Run(**{name: row[name] for name in Run._fields if name in row}): row for row in rows}


def train(path: pathlib.Path, runs: list[Run]) -> list[float]:
    """Returns the accuracy of each run, and trains those that the results file lacks."""
    with _lock:
        missing = [run for run in runs if run not in stored(path)]
    if missing:
        launch(path, missing)
    with _lock:
        return [stored(path)[run]["accuracy"] for run in runs]


def launch(path: pathlib.Path, runs: list[Run]) -> None:
    command = [sys.executable, ROOT / "benchmarks/accuracy_parts/worker.py", *map(json.dumps, runs)]
    if runs[0].ranks > 1:
        # Unlike MPI's, these ranks sleep while they wait, so that they can share cores.
        launcher = [pathlib.Path(sys.executable).with_name("tfdist"), "run", "--launcher"]
        command = [*launcher, "tensorflow", "-np", str(runs[0].ranks), *command]
    environ = os.environ | ENVIRON
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, text=True) as job:
        for line in job.stdout:
            print(line, end="", flush=True)
            if "RESULT " in line:
                with _lock:
                    rows = [*stored(path).values(), common.parse_result(line)]
                    common.write(path.stem, {"runs": rows}, threads="1")
    if job.returncode:
        raise subprocess.CalledProcessError(job.returncode, command)

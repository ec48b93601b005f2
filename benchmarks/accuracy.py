"""Test accuracy on Fashion-MNIST at equal epochs: large batches, DGC and the five methods.

    python benchmarks/accuracy.py --restart      everything: about 80 minutes on two cores
    python benchmarks/accuracy.py large_batch    what the stored results lack of one part

Each method, the baselines too, gets the same number of trials on a validation split. Its best value
is then trained on all images with five other seeds, and each model is tested once. The part `guide`
trains another network with the manual's starting values, untuned. Writes results/accuracy.json and
accuracy.png.
"""

import argparse
import json
import os
import pathlib
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import common
from accuracy_parts.runs import next_trial, PARTS, Run, SEEDS, TRIALS

from tools.figures import accuracy as figures

ROOT = common.RESULTS.parents[1]
STORED = common.RESULTS / "accuracy.json"
ENVIRON = {
    "PYTHONPATH": ":".join(str(ROOT / folder) for folder in ("", "benchmarks", "examples")),
    "TF_ENABLE_ONEDNN_OPTS": "1",
    "TF_CPP_MIN_LOG_LEVEL": "2",
    **dict.fromkeys(("TF_NUM_INTRAOP_THREADS", "TF_NUM_INTEROP_THREADS", "OMP_NUM_THREADS"), "1"),
}
_lock = threading.Lock()


def stored() -> dict[Run, dict]:
    rows = json.loads(STORED.read_text())["runs"] if STORED.exists() else []
    return {Run(*(row[name] for name in Run._fields)): row for row in rows}


def train(runs: list[Run]) -> list[float]:
    """Returns the accuracy of each run, and trains those that are not stored."""
    with _lock:
        missing = [run for run in runs if run not in stored()]
    if missing:
        launch(missing)
    with _lock:
        return [stored()[run]["accuracy"] for run in runs]


def launch(runs: list[Run]) -> None:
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
                    rows = [*stored().values(), common.parse_result(line)]
                    common.write("accuracy", {"runs": rows}, threads="1")
    if job.returncode:
        raise subprocess.CalledProcessError(job.returncode, command)


def tune(first: Run) -> Run:
    values = [first.value, 2 * first.value]
    while True:
        accuracies = train([first._replace(value=value) for value in values])
        trials = dict(zip(values, accuracies, strict=True))
        if len(values) == TRIALS:
            return first._replace(value=max(trials, key=trials.get))
        values.append(next_trial(trials))


def measure(run: Run) -> None:
    best = tune(run) if run.split == "validation" else run
    train([best._replace(split="test", seed=seed) for seed in SEEDS])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", default=list(PARTS), help=", ".join(PARTS))
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="trainings at a time")
    parser.add_argument("--restart", action="store_true", help="discard the stored results")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown: {', '.join(unknown)}")
    if options.restart:
        STORED.unlink(missing_ok=True)
    with ThreadPoolExecutor(options.jobs) as pool:
        list(pool.map(measure, [run for part in options.parts for run in PARTS[part]]))

    results = json.loads(STORED.read_text())
    figures.plot(results, STORED.with_suffix(".png"))
    for table in figures.TABLES:
        print(*(" | ".join(row) for row in table(results)), sep="\n", end="\n\n")


if __name__ == "__main__":
    main()

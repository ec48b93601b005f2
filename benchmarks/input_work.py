"""How much input work a rank does, beside one process of plain Keras and beside Horovod.

    python benchmarks/input_work.py                        about 15 minutes
    python benchmarks/input_work.py imagenet text example  only these

A pipeline's name   CPU time, bytes read and memory of an epoch: 4 ranks against one process
example             examples/imagenet.py with its small model on 2 ranks, against Horovod

The sides take turns, an epoch each, and the first epoch is left out. `data_loader` needs PyTorch.
Results are merged into results/input_work.json.
"""

import argparse
import contextlib
import importlib
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from multiprocessing.connection import Listener

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "examples"))

import common
import psutil
from input_parts import pipelines

from tools.figures import input_work as figures

ROOT = common.RESULTS.parents[1]
FOLDERS = [str(folder) for folder in (ROOT, ROOT / "benchmarks", ROOT / "examples")]
STORED = common.RESULTS / "input_work.json"
EXAMPLE_IMAGES = 1024


class Job:
    """The ranks of one side."""

    def __init__(self, side: str, size: int, epochs: int, names: list[str]) -> None:
        programs = pathlib.Path(sys.executable).parent
        launcher = {
            "plain": [],
            "horovod": [programs / "horovodrun", "-np", str(size)],
        }.get(side, [programs / "tfdist", "run", "-np", str(size)])
        environ = {"PYTHONPATH": ":".join(FOLDERS), "PATH": f"{programs}:{os.environ['PATH']}"}
        with Listener(family="AF_UNIX", backlog=size) as listener:
            worker = [sys.executable, ROOT / "benchmarks/input_parts/worker.py", listener.address]
            command = [*launcher, *worker, side, str(epochs), *names]
            self._process = subprocess.Popen(command, env=os.environ | environ)
            self._ranks = [listener.accept() for _ in range(size)]

    def wait_until_ready(self) -> None:
        for rank in self._ranks:
            rank.recv()

    def run_epoch(self) -> dict[str, float]:
        """Returns the means over the ranks."""
        for rank in self._ranks:
            rank.send("go")
        used = [rank.recv() for rank in self._ranks]
        return {name: statistics.fmean(rank[name] for rank in used) for name in used[0]}

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Horovod polls while it is idle, which would slow the other side."""
        processes = psutil.Process(self._process.pid).children(recursive=True)
        for process in processes:
            process.suspend()
        try:
            yield
        finally:
            for process in processes:
                process.resume()

    def close(self) -> None:
        self._process.terminate()
        self._process.wait()


def alternate(sizes: dict[str, int], names: list[str], rounds: int) -> Iterator[tuple[str, dict]]:
    """Yields each name, with what each side has used in each round."""
    with contextlib.ExitStack() as stack:
        jobs = {
            side: stack.enter_context(contextlib.closing(Job(side, size, rounds + 1, names)))
            for side, size in sizes.items()
        }
        for name in names:
            used = {side: [] for side in jobs}
            for number in range(rounds + 1):
                for job in jobs.values():
                    job.wait_until_ready()
                for side in sorted(jobs, reverse=number % 2):
                    polls = "horovod" in jobs and side != "horovod"
                    with jobs["horovod"].suspended() if polls else contextlib.nullcontext():
                        used[side].append(jobs[side].run_epoch())
            yield name, {side: epochs[1:] for side, epochs in used.items()}


def measure(names: list[str], rounds: int) -> Iterator[tuple[str, dict]]:
    if set(names) != {"example"}:
        pipelines.write_files()
    if chosen := [name for name in names if name in pipelines.PIPELINES]:
        yield from alternate({"plain": 1, "default": 4, "shard_input": 4}, chosen, rounds)
    if "example" in names:
        importlib.import_module("imagenet").generate_images("example", EXAMPLE_IMAGES)
        for name, used in alternate({"shard_input": 2, "horovod": 2}, ["example"], rounds):
            yield (
                name,
                {
                    side: [EXAMPLE_IMAGES / epoch["wall_s"] for epoch in epochs]
                    for side, epochs in used.items()
                },
            )


def main() -> None:
    known = [*pipelines.PIPELINES, "example"]
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", default=known, help=", ".join(known))
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    if unknown := set(options.names) - set(known):
        parser.error(f"unknown: {', '.join(unknown)}")

    cases = json.loads(STORED.read_text())["cases"] if STORED.exists() else {}
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        for name, result in measure(options.names, options.rounds):
            cases[name] = result
            common.write("input_work", {"cases": cases})
    results = json.loads(STORED.read_text())
    for row in (*figures.input_work(results), *figures.input_scaling(results)):
        print(" | ".join(row))


if __name__ == "__main__":
    main()

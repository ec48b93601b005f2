"""The CPU time of a small eager collective in `tfdist.horovod`, against Horovod's.

    make .venv-addons/tested
    .venv-addons/bin/python benchmarks/horovod_calls.py      about 5 minutes

Both run on Keras 2, on two ranks of this machine. Each round starts one job for each side, in
alternating order. The time is that of all threads of a rank, averaged over the ranks.
"""

import argparse
import importlib
import os
import pathlib
import subprocess
import sys
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import common

CALLS = 500
LENGTHS = {"16 B": 4, "16 kB": 4_000, "1 MB": 250_000}
SIDES = {
    "horovod": ("horovodrun -np 2", "horovod.tensorflow"),
    "tfdist": ("tfdist run -np 2", "tfdist.horovod.tensorflow"),
    "tfdist under horovodrun": ("horovodrun -np 2", "tfdist.horovod.tensorflow"),
}


def work(module: str) -> None:
    import tensorflow as tf

    hvd = importlib.import_module(module)
    hvd.init()
    times_ms = {}
    for collective in ("allreduce", "allgather"):
        call = getattr(hvd, collective)
        for size, length in LENGTHS.items():
            tensor = tf.random.normal([length])
            for _ in range(20):
                call(tensor)
            start_s = time.process_time()
            for _ in range(CALLS):
                call(tensor)
            own_ms = 1000 * (time.process_time() - start_s) / CALLS
            times_ms[f"`{collective}`, {size}"] = float(hvd.allreduce(tf.constant(own_ms)))
    if hvd.rank() == 0:
        common.print_result(times_ms)


def run(side: str) -> dict[str, float]:
    launcher, module = SIDES[side]
    path = os.pathsep.join([str(pathlib.Path(sys.executable).parent), os.environ["PATH"]])
    command = [*launcher.split(), sys.executable, __file__, "--worker", module]
    job = subprocess.run(
        command, env={**os.environ, "PATH": path}, capture_output=True, text=True, check=True
    )
    return common.parse_result(job.stdout)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(options.worker)
        return

    from tools.figures.horovod_calls import horovod_calls

    times_ms: dict[str, dict[str, list[float]]] = {}
    for number in range(options.rounds):
        for side in sorted(SIDES, reverse=number % 2):
            for case, time_ms in run(side).items():
                times_ms.setdefault(case, {}).setdefault(side, []).append(time_ms)
    results = {"times_ms": times_ms}
    common.write("horovod_calls", results)
    for row in horovod_calls(results):
        print(" | ".join(row))


if __name__ == "__main__":
    main()

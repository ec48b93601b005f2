"""Times small steps under a plain `tfdist run -np 2`, over a hand-written loop at its best setting.

    python benchmarks/default_launch.py

The loop runs under mpirun with one thread for each rank, both pinned to a core and not; the faster
one counts. The sides take turns. Writes benchmarks/results/default_launch.json.
"""

import argparse
import contextlib
import pathlib
import statistics
import sys

import common
from scaling_sides.jobs import Job
from scaling_sides.workloads import WORKLOADS

from tools.figures.everyday import launch_ratios
from tools.figures.tables import with_range

MODELS = ("mlp", "small_gpt", "small_convnet")
SIDES = ("by-hand", "default", "by-hand-unpinned")
TURN_S = 0.7


def main() -> None:
    parser = argparse.ArgumentParser(description="Times the default launch.")
    parser.add_argument("--models", nargs="+", choices=WORKLOADS, help="only these; not stored")
    parser.add_argument("--rounds", type=int, default=11)
    options = parser.parse_args()
    times_s = {}
    for model in options.models or MODELS:
        for suffix in ("", "-xla"):
            sides = times_s[model + suffix] = alternate(model, suffix, options.rounds)
            step_ms = 1000 * statistics.median(sides["default"])
            print(f"{model + suffix:20}{with_range(launch_ratios(sides))}, {step_ms:.1f} ms")
    if not options.models:
        common.write("default_launch", {"times_s": times_s}, threads="those of `tfdist run`")


def alternate(model: str, suffix: str, rounds: int) -> dict[str, list[float]]:
    """Returns each side's step time in each round."""
    with contextlib.ExitStack() as stack:
        jobs = {}
        for side in SIDES:
            job = Job(side + suffix, model, pathlib.Path(sys.executable), fork=True)
            jobs[side] = stack.enter_context(contextlib.closing(job))
            job.take_turn(3)
        steps = max(2, round(TURN_S / min(job.step_s for job in jobs.values())))
        times_s = {side: [] for side in SIDES}
        order = list(SIDES)
        for _ in range(rounds):
            for side in order:
                times_s[side].append(round(jobs[side].take_turn(steps), 6))
            order.reverse()
    return times_s


if __name__ == "__main__":
    main()

"""Times small steps under a plain `tfdist run -np 2`, over a hand-written loop at its best setting.

    python benchmarks/default_launch.py
    python benchmarks/default_launch.py --models mlp --causes    also times pinned processes

The loop runs under mpirun with one thread for each rank, both pinned to a core and not; the faster
one counts. The sides take turns. Writes benchmarks/results/default_launch.json.
"""

import argparse
import contextlib
import pathlib
import statistics
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import common
from scaling_sides.jobs import Job
from scaling_sides.workloads import WORKLOADS

from tools.figures.everyday import launch_ratios
from tools.figures.tables import with_range

MODELS = ("mlp", "small_gpt", "small_convnet")
# The last is plain Keras on a rank's share, with the threads of the default launch.
SIDES = ("by-hand", "default", "by-hand-unpinned", "plain-threads")
CAUSES = ("plain", "tfdist")  # both pinned, with one thread
TURN_S = 0.7


def main() -> None:
    parser = argparse.ArgumentParser(description="Times the default launch.")
    parser.add_argument("--models", nargs="+", choices=WORKLOADS, help="only these; not stored")
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--causes", action="store_true", help=f"also time {', '.join(CAUSES)}")
    options = parser.parse_args()
    names = SIDES + CAUSES if options.causes else SIDES
    times_s = {}
    for model in options.models or MODELS:
        for suffix in ("", "-xla"):
            wall_s, cpu_s = alternate(model, suffix, names, options.rounds)
            sides = times_s[model + suffix] = {side: wall_s[side] for side in SIDES}
            step_ms = 1000 * statistics.median(sides["default"])
            print(f"{model + suffix:20}{with_range(launch_ratios(sides))}, {step_ms:.1f} ms")
            for side in names if options.causes else ():
                wall_ms, cpu_ms = ([1000 * time_s for time_s in s[side]] for s in (wall_s, cpu_s))
                print(f"  {side:18}{with_range(wall_ms)} ms, CPU {with_range(cpu_ms)} ms")
    if not options.models:
        common.write("default_launch", {"times_s": times_s}, threads="those of `tfdist run`")


def alternate(
    model: str, suffix: str, sides: tuple[str, ...], rounds: int
) -> tuple[dict[str, list[float]], dict[str, list[float]]]:
    """Returns each side's step time in each round, and a rank's CPU time for a step."""
    with contextlib.ExitStack() as stack:
        jobs = {}
        for side in sides:
            job = Job(side + suffix, model, pathlib.Path(sys.executable), fork=True)
            jobs[side] = stack.enter_context(contextlib.closing(job))
            job.take_turn(3)
        steps = max(2, round(TURN_S / min(job.step_s for job in jobs.values())))
        times_s = {side: [] for side in sides}
        cpu_s = {side: [] for side in sides}
        order = list(sides)
        for _ in range(rounds):
            for side in order:
                before_s = jobs[side].cpu_s()
                times_s[side].append(round(jobs[side].take_turn(steps), 6))
                cpu_s[side].append((jobs[side].cpu_s() - before_s) / steps)
            order.reverse()
    return times_s, cpu_s


if __name__ == "__main__":
    main()

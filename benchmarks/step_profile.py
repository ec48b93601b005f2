"""Shows what a distributed step spends its time on, beside the step of a plain process.

    .venv/bin/python benchmarks/step_profile.py
    sudo .venv/bin/python benchmarks/step_profile.py --model vit --sides tfdist-10g-xla sharded-xla

The jobs are those of `scaling.py`, under TensorFlow's profiler. It prints the operations whose
times differ most, in milliseconds per step, on the rank that computes longer.
"""

import argparse
import collections
import contextlib
import pathlib
import statistics
import sys
import tempfile

import common
import hosts
import profiles
from scaling import RATE_MBIT, TURN_S
from scaling_sides.jobs import Job
from scaling_sides.sides import SIDES
from scaling_sides.workloads import WORKLOADS

STORED = {
    "mlp": ["tfdist", "tfdist-xla"],
    "recommender": ["tfdist"],
    "resnet50": ["tfdist", "sharded"],
    "vit": ["tfdist-10g-xla"],
}
ROUNDS = 7
SHOWN = 12
STEP = "step"
PARTS = COLLECTIVES, BARRIER, PACKING, INPUT = ("collectives", "barrier", "packing", "input")
WAITS = ("Run", "BlockUntilReady")  # for other threads, whose operations are counted


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", choices=WORKLOADS, help="only this; nothing is stored then")
    ours = [name for name, side in SIDES.items() if side.method in ("tfdist", "sharded")]
    parser.add_argument("--sides", nargs="+", choices=ours, default=["tfdist"])
    options = parser.parse_args()
    if options.model:
        profile_sides(options.model, options.sides)
        return
    times_ms = {model: profile_sides(model, sides) for model, sides in STORED.items()}
    common.write("step_profile", {"times_ms": times_ms}, threads="one for each rank, pinned")


def profile_sides(model: str, sides: list[str]) -> dict[str, dict[str, list[float]]]:
    """Returns, by side and operation, the median times of the side's baseline and of the side."""
    with contextlib.ExitStack() as stack:
        needs_hosts = any(SIDES[side].hosts > 1 for side in sides)
        two_hosts = stack.enter_context(hosts.Lab(2, RATE_MBIT)) if needs_hosts else None
        jobs = {}
        for name in dict.fromkeys([*(SIDES[side].baseline for side in sides), *sides]):
            lab = two_hosts if SIDES[name].hosts > 1 else None
            job = Job(name, model, pathlib.Path(sys.executable), lab, fork=True)
            jobs[name] = stack.enter_context(contextlib.closing(job))
            job.take_turn(2)
        rounds = [{name: profile_turn(job) for name, job in jobs.items()} for _ in range(ROUNDS)]

    results = {}
    for side in sides:
        pair = (SIDES[side].baseline, side)
        medians = {}
        for operation in (*PARTS, *rounds[0][pair[0]], *rounds[0][side]):
            times = [[turns[name][operation] for turns in rounds] for name in pair]
            medians[operation] = [round(statistics.median(values), 2) for values in times]
        shown = sorted(medians, key=lambda name: -abs(medians[name][1] - medians[name][0]))[:SHOWN]
        results[side] = {name: medians[name] for name in (STEP, *PARTS, *shown)}
        print(f"\n{model:48}{pair[0]:>16}{side:>16}")
        for operation, (plain_ms, ms) in results[side].items():
            print(f"{operation:48.46}{plain_ms:16.2f}{ms:16.2f}", flush=True)
    return results


def profile_turn(job: Job) -> collections.Counter:
    """Returns the milliseconds per step of each operation, and of the whole step."""
    steps = max(1, round(TURN_S / job.step_s))
    with tempfile.TemporaryDirectory() as folder:
        step_s = job.take_turn(steps, profile_folder=folder)
        ranks = [by_operation(trace, steps) for trace in profiles.read_traces(folder)]
    # The other rank's collectives include its wait for this one.
    slower = max(ranks, key=lambda times: times.total() - times[COLLECTIVES] - times[BARRIER])
    slower[STEP] = 1000 * step_s
    return slower


def by_operation(trace, steps: int) -> collections.Counter:
    times_ms = collections.Counter()
    for thread, operations in profiles.self_times_ms(trace).items():
        for operation, ms in operations.items():
            if operation not in WAITS:
                times_ms[part_of(thread, operation)] += ms / steps
    return times_ms


def part_of(thread: str, operation: str) -> str:
    """Returns the one of `PARTS` that an operation belongs to, or else its own name."""
    if thread.startswith("tf_data"):
        return INPUT
    if operation.startswith("tfdist."):
        return COLLECTIVES
    if operation.startswith("tfdist_barrier"):
        return BARRIER
    if operation.startswith("tfdist_pack") or operation in ("ConcatV2", "Snapshot", "SplitV"):
        return PACKING
    return operation


if __name__ == "__main__":
    main()

"""Has something become slower?

    sudo make bench-quick                                  about 5 minutes
    sudo .venv/bin/python benchmarks/quick.py --record     keeps what was measured as what later runs are compared with

Each headline says how many times as fast we are as what stands beside it. All are measured in
turns, two or three times, and shown with half of the spread, and with what was recorded last. One
that is lower by more than that has fallen, and the exit code is 1. Without root, only the small
step is measured. Other machines have other ratios: record on yours first.
"""

import argparse
import json
import pathlib
import statistics
import sys
import time

import allreduce
import common
import compression
import hosts
import small_steps

ROUNDS = 3
BUDGET_S = 280
RECORD = "quick"


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Compares the headlines of the benchmarks with what was recorded last."
    )
    parser.add_argument("--record", action="store_true", help="keep the results")
    options = parser.parse_args()
    headlines = {"a small step over MPI, beside Keras on one process": small_step}
    if hosts.why_not():
        print(f"Nothing else is measured: {hosts.why_not()}.")
    else:
        headlines["a sum on one host, beside Horovod"] = host_sum
        headlines["a sum between hosts at 1 Gbit/s, beside the wire's bound"] = wire
        headlines["the same by PowerSGD at 100 Mbit/s, beside the bound without"] = low_rank
    found: dict[str, list[float]] = {name: [] for name in headlines}
    begun_s = time.monotonic()
    for number in range(1, ROUNDS + 1):
        for name, measure in headlines.items():
            found[name].append(measure())
        if number > 1 and (time.monotonic() - begun_s) * (number + 1) / number > BUDGET_S:
            break
    fallen = compare(found, recorded())
    if options.record:
        medians = {name: statistics.median(ratios) for name, ratios in found.items()}
        path = common.write(RECORD, {"ratios": found, "medians": medians})
        common.draw_bars(
            path, "How many times as fast as what stands beside it", "x", {"headlines": medians}
        )
    elif fallen:
        sys.exit(f"Slower than recorded, by more than the noise: {'; '.join(fallen)}.")


def recorded() -> dict[str, float]:
    """What was recorded last, if anything was."""
    path = common.RESULTS / f"{RECORD}.json"
    if not path.exists():
        return {}
    record = json.loads(path.read_text())
    print(f"Recorded on {record['date'][:10]}: {record['machine']}")
    return record["medians"]


def compare(found: dict[str, list[float]], before: dict[str, float]) -> list[str]:
    """Prints all headlines; returns those that have fallen."""
    fallen = []
    for name, ratios in found.items():
        now = statistics.median(ratios)
        noise = (max(ratios) - min(ratios)) / 2
        then = before.get(name)
        print(
            f"{name:62} {now:6.2f} x +- {noise:.2f}",
            f"(recorded: {then:.2f})" if then else "(not recorded)",
        )
        if then is not None and now < then - noise:
            fallen.append(name)
    return fallen


def small_step() -> float:
    keras_ms, ours_ms = (
        small_steps.run(side, pathlib.Path(sys.executable)) for side in ("keras", "tfdist-mpi")
    )
    return keras_ms / ours_ms


def host_sum() -> float:
    found = allreduce.run_sides(
        allreduce.__file__, ["tfdist-mpi", "horovod"], None, rounds=1, count=1
    )
    ours_s, horovod_s = (statistics.median(values["times_s"]) for values in found.values())
    return horovod_s / ours_s


def wire() -> float:
    return between_hosts(allreduce, "tfdist-mpi", 1000)


def low_rank() -> float:
    return between_hosts(compression, "powersgd", 100)


def between_hosts(benchmark, side: str, rate_mbit: float) -> float:
    """How many times as fast as the wire could carry all gradients."""
    times_s = allreduce.run_sides(benchmark.__file__, [side], rate_mbit, rounds=1)[side]["times_s"]
    return allreduce.bound_s(rate_mbit) / statistics.median(times_s)


if __name__ == "__main__":
    main()

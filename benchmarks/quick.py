"""Checks whether the working tree is slower than a git revision, on this machine.

    sudo make bench-quick REVISION=main
    python benchmarks/quick.py --revision main --cases step --rounds 9

step       a `fit` step of a small model on two ranks, over MPI
host       an all-reduce of ResNet-50's gradients on one host
network    that all-reduce between two hosts at 1 Gbit/s
powersgd   that all-reduce with PowerSGD at 100 Mbit/s

All but `step` need root. Both versions run the working tree's benchmark scripts in the same
environment. The exit code is 1 if a case is more than 5% slower in every round.
"""

import argparse
import pathlib
import shutil
import statistics
import subprocess
import sys
import tempfile

import allreduce
import hosts
import small_steps

ROOT = pathlib.Path(__file__).resolve().parents[1]
PACKAGES = ("tfdist", "callbacks")
MAX_RATIO = 1.05
# Each case has a script, a side, a rate in Mbit/s and a number of hosts.
ALLREDUCE_CASES = {
    "host": ("allreduce.py", "tfdist-mpi", None, 1),
    "network": ("allreduce.py", "tfdist-mpi", 1000, 2),
    "powersgd": ("gradient_compression.py", "powersgd", 100, 2),
}
CASES = ("step", *ALLREDUCE_CASES)


def main() -> None:
    parser = argparse.ArgumentParser(description="Times the working tree against a git revision.")
    parser.add_argument("--revision", default="HEAD")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")

    slower = []
    with tempfile.TemporaryDirectory(prefix="tfdist-bench-") as folder:
        current = pathlib.Path(folder, "current")
        baseline = pathlib.Path(folder, "baseline")
        export(baseline, options.revision)
        export(current, None)

        print(f"Time of the working tree / time of {options.revision}: median (range)", flush=True)
        for case in options.cases:
            if case in ALLREDUCE_CASES and hosts.why_not():
                print(f"{case:9} skipped: {hosts.why_not()}")
                continue
            ratios = compare(case, current, baseline, options.rounds)
            if min(ratios) > MAX_RATIO:
                slower.append(case)

    if slower:
        sys.exit(f"Slower than {options.revision} in every round: {', '.join(slower)}.")


def export(tree: pathlib.Path, revision: str | None) -> None:
    """Copies the benchmarks, and the package of a revision or the working tree, to a new folder."""
    ignore = shutil.ignore_patterns("__pycache__")
    for name in ("benchmarks", "tests"):
        shutil.copytree(ROOT / name, tree / name, ignore=ignore)

    if revision is None:
        for name in PACKAGES:
            shutil.copytree(ROOT / name, tree / name, ignore=ignore)
    else:
        command = ["git", "archive", revision, *PACKAGES]
        archive = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False)
        if archive.returncode:
            sys.exit(f"Cannot read revision {revision}.")
        subprocess.run(["tar", "-x"], cwd=tree, input=archive.stdout, check=True)

    # Without this, `tfdist.callbacks` would come from the installed package.
    shutil.copytree(tree / "callbacks", tree / "tfdist" / "callbacks", dirs_exist_ok=True)


def compare(case: str, current: pathlib.Path, baseline: pathlib.Path, rounds: int) -> list[float]:
    """Times a case in both trees, prints a summary, and returns each round's time ratio."""
    order = [baseline, current]
    times_ms: dict[pathlib.Path, list[float]] = {baseline: [], current: []}
    ratios = []
    for number in range(1, rounds + 1):
        for tree in order:
            times_ms[tree].append(measure_ms(case, tree))
        ratios.append(times_ms[current][-1] / times_ms[baseline][-1])
        print(f"  {case}, round {number} of {rounds}: {ratios[-1]:.2f}", file=sys.stderr)
        # Swap the order, so that a drift in the machine's speed favors neither tree.
        order.reverse()

    print(
        f"{case:9} {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}),",
        f"{statistics.median(times_ms[current]):.2f} ms against",
        f"{statistics.median(times_ms[baseline]):.2f} ms",
        flush=True,
    )
    return ratios


def measure_ms(case: str, tree: pathlib.Path) -> float:
    """Times a case once. Its workers import tfdist from the tree that holds their script."""
    scripts = tree / "benchmarks"
    if case == "step":
        python = pathlib.Path(sys.executable)
        return small_steps.run("tfdist-mpi", python, str(scripts / "small_steps.py"))

    script, side, rate_mbit, count = ALLREDUCE_CASES[case]
    results = allreduce.run_sides(str(scripts / script), [side], rate_mbit, rounds=1, count=count)
    return 1000 * statistics.median(results[side]["times_s"])


if __name__ == "__main__":
    main()

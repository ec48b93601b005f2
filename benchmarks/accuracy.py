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
import sys
from concurrent.futures import ThreadPoolExecutor

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import common
from accuracy_parts.runs import next_trial, PARTS, Run, SEEDS, TRIALS
from accuracy_parts.training import train

from tools.figures import accuracy as figures

STORED = common.RESULTS / "accuracy.json"


def tune(first: Run) -> Run:
    values = [first.value, 2 * first.value]
    while True:
        accuracies = train(STORED, [first._replace(value=value) for value in values])
        trials = dict(zip(values, accuracies, strict=True))
        if len(values) == TRIALS:
            return first._replace(value=max(trials, key=trials.get))
        values.append(next_trial(trials))


def measure(run: Run) -> None:
    best = tune(run) if run.split == "validation" else run
    train(STORED, [best._replace(split="test", seed=seed) for seed in SEEDS])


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

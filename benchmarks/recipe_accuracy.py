"""Test accuracy of `LargeBatch` without tuning, against the tuned baselines of accuracy.py.

    python benchmarks/recipe_accuracy.py --restart      about two hours on two cores
    python benchmarks/recipe_accuracy.py lars           what the stored results lack of one method

Each network is compiled with the SGD that is best at batch size 32. Writes
results/recipe_accuracy.json.
"""

import argparse
import json
import os
import pathlib
import sys
from concurrent.futures import ThreadPoolExecutor

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import common
from accuracy_parts.runs import Run, SEEDS
from accuracy_parts.training import train

from tools.figures import accuracy as figures

STORED = common.RESULTS / "recipe_accuracy.json"
BASE_RATES = {"residual": 0.03, "plain": 0.06}
BATCH_SIZES = {
    "lars": (1024, 4096, 8192),
    "ramp": (1024, 4096, 8192),
    "scaling": (1024, 4096, 8192),
    "dgc": (512,),
}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "methods", nargs="*", default=list(BATCH_SIZES), help=", ".join(BATCH_SIZES)
    )
    parser.add_argument("--batch-sizes", type=int, nargs="+", help="only these")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="trainings at a time")
    parser.add_argument("--restart", action="store_true", help="discard the stored results")
    options = parser.parse_args()
    if unknown := set(options.methods) - set(BATCH_SIZES):
        parser.error(f"unknown: {', '.join(unknown)}")
    if options.restart:
        STORED.unlink(missing_ok=True)
    settings = [
        [Run(f"recipe_{method}", size, rate, "test", seed, network) for seed in SEEDS]
        for method in options.methods
        for size in options.batch_sizes or BATCH_SIZES[method]
        for network, rate in BASE_RATES.items()
    ]
    with ThreadPoolExecutor(options.jobs) as pool:
        list(pool.map(lambda runs: train(STORED, runs), settings))
    for row in figures.recipe_accuracy(json.loads(STORED.read_text())):
        print(" | ".join(row))


if __name__ == "__main__":
    main()

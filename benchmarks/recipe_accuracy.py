"""Test accuracy of `LargeBatch` without tuning, against the tuned baselines of accuracy.py.

    python benchmarks/recipe_accuracy.py --restart      about two hours on two cores
    python benchmarks/recipe_accuracy.py lars           what the stored results lack of one method

Each network is compiled with the optimizer that is best at batch size 32. The transformer needs
Debian's package wordnet-base. Writes results/recipe_accuracy.json.
"""

import argparse
import json
import os
import pathlib
import sys
from concurrent.futures import ThreadPoolExecutor

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import common
from accuracy_parts.runs import BASE_BATCH, Run, SEEDS
from accuracy_parts.training import stored, train

from tools.figures import accuracy as figures

STORED = common.RESULTS / "recipe_accuracy.json"
SPARSE_BATCH = 512
BATCH_SIZES = {
    "lars": (1024, 4096, 8192),
    "ramp": (1024, 4096, 8192),
    "scaling": (SPARSE_BATCH, 1024, 4096, 8192),
    "dgc": (SPARSE_BATCH,),
}


def runs_of(method: str, batch_size: int, network: str) -> list[Run]:
    """Returns a run for each seed, with the learning rate and the epochs of the baseline."""
    baseline = next(
        run
        for run in stored(common.RESULTS / "accuracy.json")
        if (run.network, run.batch_size, run.split) == (network, BASE_BATCH, "test")
    )
    changed = baseline._replace(method=f"recipe_{method}", batch_size=batch_size)
    return [changed._replace(seed=seed) for seed in SEEDS]


def networks_at(batch_size: int) -> list[str]:
    """DGC, and the dense training beside it, need SGD. Otherwise the transformer has Adam."""
    transformer = "transformer_sgd" if batch_size == SPARSE_BATCH else "transformer_adam"
    return ["residual", "plain", transformer]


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
        runs_of(method, size, network)
        for method in options.methods
        for size in options.batch_sizes or BATCH_SIZES[method]
        for network in networks_at(size)
    ]
    with ThreadPoolExecutor(options.jobs) as pool:
        list(pool.map(lambda runs: train(STORED, runs), settings))
    results = json.loads(STORED.read_text())
    for table in (figures.recipe_accuracy, figures.recipe_dgc):
        print(*(" | ".join(row) for row in table(results)), sep="\n", end="\n\n")


if __name__ == "__main__":
    main()

"""DGC and the five methods at 99.9% sparsity, in a run that sends each element about ten times.

    python benchmarks/dgc_accuracy.py --restart      about an hour on two cores
    python benchmarks/dgc_accuracy.py                what the stored results lack

The trainings are those of accuracy.py, with more epochs. Sparse and dense methods keep the values
that its search finds, and are not tuned again. Writes results/dgc_accuracy.json.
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

STORED = common.RESULTS / "dgc_accuracy.json"
# After four epochs of rising sparsity, 10,148 steps remain, and each sends a thousandth.
EPOCHS = 90
BATCH_SIZE = 512
VALUES = {"five_methods": 0.14, "dgc": 0.08, "lars": 0.14, "scaling": 0.01}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="trainings at a time")
    parser.add_argument("--restart", action="store_true", help="discard the stored results")
    options = parser.parse_args()
    if options.restart:
        STORED.unlink(missing_ok=True)
    runs = [
        Run(method, BATCH_SIZE, value, "test", seed, epochs=EPOCHS)
        for seed in SEEDS
        for method, value in VALUES.items()
    ]
    with ThreadPoolExecutor(options.jobs) as pool:
        list(pool.map(lambda run: train(STORED, [run]), runs))
    for row in figures.sparse_gradients(json.loads(STORED.read_text())):
        print(" | ".join(row))


if __name__ == "__main__":
    main()

"""The step time on Python input against version 1.4.0, in which every rank read all of it.

    sudo python benchmarks/python_input.py      about 10 minutes

Two ranks train a trivial model, on one host and on two at 10 Gbit/s. The input only gathers its
samples from memory, so reading it once saves little, and sending it costs in full.
"""

import argparse
import pathlib
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import common
import hosts
import quick

BASELINE = "9366ee7e"
BATCH = 32
# The values of a sample, and the steps of an epoch.
SIZES = {"1 kB": (256, 400), "600 kB": (150_528, 20)}
INPUTS = ("generator", "PyDataset", "PyDataset, `shard_input`")


def time_step_ms(kind: str, num_values: int, steps: int) -> float:
    import keras
    import numpy as np

    import tfdist

    x = np.random.default_rng(0).random((4 * BATCH, num_values), "float32")
    y = np.arange(len(x)) % 2

    class Batches(keras.utils.PyDataset):
        def __len__(self):
            return steps

        def __getitem__(self, index):
            rows = np.random.default_rng(index).permutation(len(x))[:BATCH]
            return x[rows], y[rows]

    with tfdist.HierarchicalStrategy(shard_input="shard_input" in kind).scope():
        first = keras.layers.Lambda(lambda batch: batch[:, :256])
        model = keras.Sequential([keras.Input((num_values,)), first, keras.layers.Dense(2)])
        model.compile("sgd", keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    data = Batches()
    ends_s = []
    timer = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: ends_s.append(time.monotonic()))
    options = {"epochs": 4, "callbacks": [timer], "verbose": 0}
    if kind == "generator":
        batches = (data[index] for index in range(sys.maxsize))
        model.fit(batches, steps_per_epoch=steps, shuffle=False, **options)
    else:
        model.fit(data, **options)
    return 1000 * float(np.median(np.diff(ends_s))) / steps


def work() -> None:
    import tfdist

    times_ms = {
        f"{kind}, {size}": time_step_ms(kind, *SIZES[size]) for size in SIZES for kind in INPUTS
    }
    if tfdist.HierarchicalStrategy().is_chief:
        common.print_result(times_ms)


def measure(trees: dict[str, pathlib.Path], num_hosts: int, rounds: int) -> dict[str, list[dict]]:
    times_ms: dict[str, list[dict]] = {side: [] for side in trees}
    with hosts.make_lab(num_hosts, 10_000 if num_hosts > 1 else None) as lab:
        for number in range(rounds):
            for side in sorted(trees, reverse=number % 2):
                worker = [sys.executable, str(trees[side] / "benchmarks/python_input.py")]
                command = ["mpirun", *lab.mpirun_options(2 // num_hosts), *worker, "--worker"]
                output = lab.run(command, 600, hosts.environ(lab))
                times_ms[side].append(common.parse_result(output))
    return times_ms


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work()
        return

    from tools.figures.input_work import python_input

    with tempfile.TemporaryDirectory(prefix="tfdist-bench-") as folder:
        trees = {side: pathlib.Path(folder, side) for side in ("current", "baseline")}
        quick.export(trees["current"], None)
        quick.export(trees["baseline"], BASELINE)
        results = {"hosts": {count: measure(trees, count, options.rounds) for count in (1, 2)}}
    common.write("python_input", results)
    for row in python_input(results):
        print(" | ".join(row))


if __name__ == "__main__":
    main()

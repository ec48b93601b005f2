"""The step time on Python input against version 1.4.0, in which every rank read all of it.

    sudo python benchmarks/python_input.py      about 5 minutes

Two ranks train a trivial model, on one host and on two at 10 Gbit/s. The versions take turns, an
epoch each, and the first epoch is left out.
"""

import argparse
import concurrent.futures
import contextlib
import io
import pathlib
import sys
import tempfile
import time
from multiprocessing.connection import Client, Connection, Listener

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import common
import hosts
import quick

BASELINE = "9366ee7e"
BATCH = 32
# The side of an image of float32, and the steps of an epoch.
SIZES = {"1 kB": (9, 100), "600 kB": (224, 16)}
# The last has no work that reading once could save, so it shows the full cost of sending.
INPUTS = ("Generator", "`PyDataset`", "`PyDataset`, `shard_input`", "Generator, no decoding")
CASES = {f"{kind}, {size}": (kind, *SIZES[size]) for size in SIZES for kind in INPUTS}


def train(driver: Connection, epochs: int, kind: str, side: int, steps: int) -> None:
    import keras
    import numpy as np
    from PIL import Image

    import tfdist

    noise = np.random.default_rng(0).integers(0, 255, (side // 3, side // 3, 3), np.uint8)
    jpeg = io.BytesIO()
    Image.fromarray(noise).resize((side, side)).save(jpeg, "JPEG")
    decoded = np.array(Image.open(jpeg), "float32")

    def load() -> np.ndarray:
        if "no decoding" in kind:
            return decoded
        return np.array(Image.open(io.BytesIO(jpeg.getvalue())), "float32")

    class Batches(keras.utils.PyDataset):
        def __len__(self):
            return steps

        def __getitem__(self, index):
            return np.stack([load() for _ in range(BATCH)]), np.arange(BATCH) % 2

    class Turns(keras.callbacks.Callback):
        def on_epoch_begin(self, epoch, logs=None):
            driver.send("ready")
            driver.recv()
            self._begun_s = time.perf_counter()

        def on_epoch_end(self, epoch, logs=None):
            driver.send(1000 * (time.perf_counter() - self._begun_s) / steps)

    with tfdist.HierarchicalStrategy(shard_input="shard_input" in kind).scope():
        corner = keras.layers.Lambda(lambda images: images[:, 0, 0] / 255)
        model = keras.Sequential([keras.Input((side, side, 3)), corner, keras.layers.Dense(2)])
        model.compile("sgd", keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    data = Batches()
    options = {"epochs": epochs, "callbacks": [Turns()], "verbose": 0}
    if "Generator" in kind:
        batches = (data[index] for index in range(sys.maxsize))
        model.fit(batches, steps_per_epoch=steps, shuffle=False, **options)
    else:
        model.fit(data, **options)


def measure(trees: dict[str, pathlib.Path], num_hosts: int, rounds: int) -> dict[str, dict]:
    """Returns the step times of each case and version, in ms."""
    times_ms = {case: {side: [] for side in trees} for case in CASES}
    with contextlib.ExitStack() as stack:
        lab = stack.enter_context(hosts.make_lab(num_hosts, 10_000 if num_hosts > 1 else None))
        pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor())
        ranks = {}
        for side, tree in trees.items():
            listener = stack.enter_context(Listener(str(tree / "socket"), backlog=2))
            worker = [
                sys.executable,
                str(tree / "benchmarks/python_input.py"),
                f"--rounds={rounds}",
            ]
            options = lab.mpirun_options(2 // num_hosts)
            command = ["mpirun", *options, *worker, "--worker", listener.address]
            pool.submit(lab.run, command, 1200, hosts.environ(lab))
            ranks[side] = [stack.enter_context(listener.accept()) for _ in range(2)]

        for case in CASES:
            for number in range(rounds + 1):
                for rank in (rank for side in ranks for rank in ranks[side]):
                    rank.recv()
                for side in sorted(ranks, reverse=number % 2):
                    for rank in ranks[side]:
                        rank.send("go")
                    step_ms = max(rank.recv() for rank in ranks[side])
                    if number:
                        times_ms[case][side].append(step_ms)
        for rank in (rank for side in ranks for rank in ranks[side]):
            rank.send("end")
    return times_ms


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        driver = Client(options.worker)
        for case in CASES.values():
            train(driver, options.rounds + 1, *case)
        driver.recv()  # the first job that ends takes the other with it
        return

    with tempfile.TemporaryDirectory(prefix="tfdist-bench-") as folder:
        trees = {side: pathlib.Path(folder, side) for side in ("current", "baseline")}
        quick.export(trees["current"], None)
        quick.export(trees["baseline"], BASELINE)
        results = {"hosts": {count: measure(trees, count, options.rounds) for count in (1, 2)}}
    common.write("python_input", results)
    for count, times_ms in results["hosts"].items():
        print(f"Hosts: {count}")
        common.print_over_baseline(times_ms)


if __name__ == "__main__":
    main()

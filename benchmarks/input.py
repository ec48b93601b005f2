"""Does each rank decode only its own rows, and what does it cost to be sure that all read the same?

    python benchmarks/input.py                              about 5 minutes
    python benchmarks/input.py --rows 256 --repeats 1       to see that it works

Rows a second of an epoch on 1, 2 and 4 ranks, which take turns. The epochs are only read, since the
steps of 4 ranks would keep 2 cores busy. To make a row is to sleep for 4 ms, 4 rows at a time,
before or after the shuffle; or it is to read, decode and resize a JPEG of 500 x 375, one at a time:
with 2 cores, 2 ranks are as fast as more. The calls of the function that sleeps are counted over
all ranks. Until the first batch is there, an epoch takes some ms whatever it has to read; this is
printed too.

By marks of what each has read, ranks notice when they differ. What marks take is timed for batches
as ranks compare them. Writes benchmarks/results/input.json and .png.
"""

import argparse
import json
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

import common
import numpy as np
import tensorflow as tf

import tfdist
from tfdist.data.checks.fingerprint import fingerprint_of, joined

RANKS = (1, 2, 4)
BATCH = 32
SLEEP_S = 0.004
SLEEPERS = 4
HEIGHT = 375
WIDTH = 500
SIZE = 224
SLEEP_FIRST = "sleep, shuffle"
SHUFFLE_FIRST = "shuffle, sleep"
JPEG = "shuffle, JPEG"
PIPELINES = SLEEP_FIRST, SHUFFLE_FIRST, JPEG
STEP_MS = 20
MARKS = 2000


def main() -> None:
    parser = argparse.ArgumentParser(description="Times the input of 1, 2 and 4 ranks.")
    parser.add_argument("--rows", type=int, default=1024, help="rows of an epoch")
    parser.add_argument("--repeats", type=int, default=7)
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        serve(options)
        return
    with tempfile.TemporaryDirectory() as folder:
        draw_images(pathlib.Path(folder), options.rows)
        epochs = time_epochs(folder, options)
    results = {
        "rows": options.rows,
        "chains": {chain: summary(by_size, options.rows) for chain, by_size in epochs.items()},
    }
    results["marks_ms"] = {
        name: time_marks(batch, options.repeats) for name, batch in raw_batches().items()
    }
    report(results)
    path = common.write(
        "input", results, "one a rank for TensorFlow, and one for tf.data, or 4 that sleep"
    )
    panels = {
        chain: {f"-np {ranks}": result["rows_per_s"] for ranks, result in by_size.items()}
        for chain, by_size in results["chains"].items()
    }
    common.draw_bars(path, "An epoch that waits for its input", "rows a second", panels)


def draw_images(folder: pathlib.Path, count: int) -> None:
    """Writes JPEGs with coarse and fine detail, about 60 KB each."""
    random = np.random.default_rng(0)
    for number in range(count):
        coarse = tf.image.resize(random.uniform(0, 255, (12, 16, 3)), (HEIGHT, WIDTH), "bicubic")
        pixels = tf.clip_by_value(coarse + random.normal(0, 8, (HEIGHT, WIDTH, 1)), 0, 255)
        (folder / f"{number}.jpg").write_bytes(tf.io.encode_jpeg(tf.cast(pixels, tf.uint8)).numpy())


# Ranks --------------------------------------------------------------------------------------------


def time_epochs(
    folder: str, options: argparse.Namespace
) -> dict[str, dict[int, list[dict[str, float]]]]:
    """What each epoch took, by chain and number of ranks.

    The first, in which much is traced, is left out.
    """
    jobs = {size: start(size, folder, options) for size in RANKS}
    by_chain: dict[str, dict[int, list[dict[str, float]]]] = {
        chain: {size: [] for size in RANKS} for chain in PIPELINES
    }
    try:
        for chain, epochs in by_chain.items():
            for repeat in range(options.repeats + 1):
                for size in sorted(RANKS, reverse=bool(repeat % 2)):
                    epochs[size].append(read(jobs[size]))
            by_chain[chain] = {size: timings[1:] for size, timings in epochs.items()}
    finally:
        for rank in [rank for job in jobs.values() for rank in job]:
            rank.kill()
            rank.wait()
    return by_chain


def start(size: int, folder: str, options: argparse.Namespace) -> list[subprocess.Popen]:
    """Starts the ranks of a job."""
    arguments = ("--worker", folder, "--rows", str(options.rows), "--repeats", str(options.repeats))
    return common.start_ranks(size, __file__, *arguments)


def read(job: list[subprocess.Popen]) -> dict[str, float]:
    """Has all ranks of a job read an epoch.

    The times are those of the slowest, and the calls of all are added.
    """
    for rank in job:
        rank.stdin.write("go on\n")
        rank.stdin.flush()
    epoch_s, first_s, calls = zip(
        *(json.loads(rank.stdout.readline()) for rank in job), strict=True
    )
    return {"epoch_s": max(epoch_s), "first_s": max(first_s), "calls": sum(calls)}


def serve(options: argparse.Namespace) -> None:
    """Reads each chain, an epoch for each line that comes in, and prints what it took."""
    tf.config.threading.set_intra_op_parallelism_threads(1)
    tf.config.threading.set_inter_op_parallelism_threads(1)
    strategy = tfdist.distribute()
    calls: list[int] = []
    for dataset in make_datasets(pathlib.Path(options.worker), options.rows, calls).values():
        batches = strategy.experimental_distribute_dataset(dataset)
        for _ in range(options.repeats + 1):
            sys.stdin.readline()
            calls.clear()
            start_s = time.perf_counter()
            iterator = iter(batches)
            next(iterator)
            first_s = time.perf_counter() - start_s
            for _ in iterator:
                pass
            print(json.dumps([time.perf_counter() - start_s, first_s, len(calls)]), flush=True)


def make_datasets(
    folder: pathlib.Path, num_samples: int, calls: list[int]
) -> dict[str, tf.data.Dataset]:
    def sleep(row):
        calls.append(row)
        time.sleep(SLEEP_S)
        return np.full((1, 1, 3), row, "float32")

    def slow(row):
        # Without a state, it may be called for some of the rows only.
        return tf.ensure_shape(
            tf.numpy_function(sleep, [row], tf.float32, stateful=False), (1, 1, 3)
        ), 0.0

    def decode(name):
        return tf.image.resize(
            tf.io.decode_jpeg(tf.io.read_file(name), channels=3), (SIZE, SIZE)
        ), 0.0

    numbers = tf.data.Dataset.range(num_samples)
    names = tf.data.Dataset.from_tensor_slices(
        [str(folder / f"{number}.jpg") for number in range(num_samples)]
    )
    return {
        SLEEP_FIRST: batches(numbers.map(slow, SLEEPERS).shuffle(num_samples), SLEEPERS),
        SHUFFLE_FIRST: batches(numbers.shuffle(num_samples).map(slow, SLEEPERS), SLEEPERS),
        JPEG: batches(names.shuffle(num_samples).map(decode), 1),
    }


def batches(dataset: tf.data.Dataset, threads: int) -> tf.data.Dataset:
    options = tf.data.Options()
    options.threading.private_threadpool_size = threads
    options.autotune.enabled = False  # as the strategy does for several ranks
    return dataset.batch(BATCH).prefetch(2).with_options(options)


# Marks --------------------------------------------------------------------------------------------


def raw_batches() -> dict[str, object]:
    """Batches as they are where ranks compare them: before `map`, where it can be shared."""
    return {
        "numbers": tf.range(BATCH, dtype=tf.int64),
        "names of files": tf.constant(
            [f"/data/images/train/{number:08}.jpg" for number in range(BATCH)]
        ),
        "MNIST": (tf.random.uniform((BATCH, 784)), tf.range(BATCH)),
        "images": tf.random.uniform((BATCH, SIZE, SIZE, 3)),
    }


def time_marks(batch: object, repeats: int) -> float:
    """Returns the median milliseconds that the consistency check adds to reading a batch."""
    dataset = tf.data.Dataset.from_tensors(batch).repeat(MARKS)

    def mark(before, *batch):
        return joined([before, fingerprint_of(batch)])

    def count(before, *batch):
        return before + 1

    read = {
        name: tf.function(
            lambda step=step: dataset.reduce(tf.constant(0, tf.int64), step)
        ).get_concrete_function()
        for name, step in (("with", mark), ("without", count))
    }
    times_s: dict[str, list[float]] = {name: [] for name in read}
    for repeat in range(repeats + 1):
        for name in sorted(read, reverse=bool(repeat % 2)):
            begin = time.perf_counter()
            read[name]().numpy()
            times_s[name].extend([time.perf_counter() - begin] if repeat else [])
    return (
        1000 * (statistics.median(times_s["with"]) - statistics.median(times_s["without"])) / MARKS
    )


# Results ------------------------------------------------------------------------------------------


def summary(
    by_size: dict[int, list[dict[str, float]]], num_samples: int
) -> dict[int, dict[str, object]]:
    """Medians by number of ranks, and what they were taken from."""
    rates = {
        size: num_samples / statistics.median(epoch["epoch_s"] for epoch in epochs)
        for size, epochs in by_size.items()
    }
    return {
        size: {
            "rows_per_s": rates[size],
            "ratio": rates[size] / rates[1],
            "first_s": statistics.median(epoch["first_s"] for epoch in epochs),
            "calls_per_row": max(epoch["calls"] for epoch in epochs) / num_samples,
            "epochs": epochs,
        }
        for size, epochs in by_size.items()
    }


def report(results: dict) -> None:
    print(f"{'':16}{'ranks':>6}{'rows/s':>8}{'x 1 rank':>10}{'first batch':>13}{'calls/row':>11}")
    for chain, by_size in results["chains"].items():
        for size, result in by_size.items():
            calls = f"{result['calls_per_row']:11.3f}" if chain != JPEG else ""
            first = f"{1000 * result['first_s']:.0f} ms"
            print(
                f"{chain:16}{size:6}{result['rows_per_s']:8.0f}{result['ratio']:10.2f}{first:>13}{calls}"
            )
    print(f"\n{'mark of a batch':16}{'ms':>6}{f'of {STEP_MS} ms':>12}")
    for name, mark_ms in results["marks_ms"].items():
        print(f"{name:16}{mark_ms:6.3f}{mark_ms / STEP_MS:12.2%}")


if __name__ == "__main__":
    main()

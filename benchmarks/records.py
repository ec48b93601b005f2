"""What `tfdist.data.records` costs: in simulated large jobs, in one process, and on a slow store.

    python benchmarks/records.py            about 10 minutes; `latency` needs a C compiler
    python benchmarks/records.py bytes      only this part

bytes        the share of ImageNet's files that one rank reads in an epoch of the example
steps        CPU time for a step's input on one rank, against one process at that rank's batch
throughput   records per second in one process, against `interleave` with a shuffle buffer
latency      the same without decoding, if each `open` and `pread` of a file waits

The files have ImageNet's numbers and sizes, and are hard links to one. Results are merged into
results/records.json.
"""

import argparse
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "examples"))

import common
import imagenet
import numpy as np
import tensorflow as tf
from input_parts import record_files
from input_parts.simulated import default_steps, split_steps
from input_parts.worker import process_figure

import tfdist
from tools.figures import records as figures

AUTOTUNE = tf.data.AUTOTUNE
STORED = common.RESULTS / "records.json"
SHIM = pathlib.Path(__file__).resolve().parent / "input_parts" / "latency.c"
BATCH = 128
BUFFER = 10_000
ROUND_S = 1.5
LATENCIES_MS = (1, 10)
Sides = dict[str, list[float]]


def measure_bytes(_: int) -> dict[str, dict[int, float]]:
    shares: dict[str, dict[int, float]] = {}
    for split in ("train", "validation"):
        samples = imagenet.read_samples(".", split, f"{split}-*", shuffle=split == "train")
        total = sum(map(os.path.getsize, pathlib.Path().glob(f"{split}-*")))
        for size in (8, 256, 2048):
            steps = default_steps(samples.batch(8192), size)
            before = process_figure("io", "rchar")
            for _ in steps:
                pass
            shares.setdefault(split, {})[size] = (process_figure("io", "rchar") - before) / total
    return shares


def alternate(
    streams: dict[str, Iterator], measure: Callable[[Iterator], float], rounds: int
) -> Sides:
    """Leaves out a first round, which fills buffers."""
    values: Sides = {name: [] for name in streams}
    for number in range(rounds + 1):
        for name in sorted(streams, reverse=number % 2):
            values[name].append(measure(streams[name]))
    return {name: series[1:] for name, series in values.items()}


def cpu_s_per_step(stream: Iterator, steps: int = 10) -> float:
    start_s = time.process_time()
    for _ in range(steps):
        next(stream)
    time.sleep(0.2)  # until tf.data has refilled its buffers
    return (time.process_time() - start_s) / steps


def measure_steps(rounds: int) -> dict[str, Sides]:
    """Nothing is decoded, which would hide any other cost."""

    def streams(samples: tf.data.Dataset, of_rank: Callable) -> dict[str, Iterator]:
        def batches(size: int) -> tf.data.Dataset:
            return samples.batch(BATCH * size, drop_remainder=True).repeat()

        large = {str(size): of_rank(batches(size), size) for size in (256, 2048)}
        return {"1": iter(batches(1)), **large}

    records = imagenet.read_samples(".", "train", "train-*", shuffle=True)
    names = tf.data.Dataset.from_tensor_slices(record_files.jpeg_names())
    jpegs = names.shuffle(len(names)).map(
        lambda name, label: (tf.io.read_file(name), label), AUTOTUNE
    )
    cases = {
        "`records`": (records, default_steps),
        "JPEG files": (jpegs, default_steps),
        "JPEG files, `shard_input`": (jpegs, split_steps),
    }
    return {name: alternate(streams(*case), cpu_s_per_step, rounds) for name, case in cases.items()}


def records_per_s(stream: Iterator) -> float:
    start_s = time.perf_counter()
    count = 0
    while time.perf_counter() - start_s < ROUND_S:
        count += len(next(stream)[1])
    rate = count / (time.perf_counter() - start_s)
    time.sleep(0.2)
    return rate


def compare(pattern: str, batch: Callable, rounds: int) -> Sides:
    files = tf.data.Dataset.list_files(pattern)
    sources = {
        "records": tfdist.data.records(pattern, shuffle=True),
        "interleave": files.interleave(tf.data.TFRecordDataset, 16, 1, 16).shuffle(BUFFER),
    }
    streams = {
        name: iter(batch(source.repeat().map(imagenet.parse_record, AUTOTUNE)))
        for name, source in sources.items()
    }
    return alternate(streams, records_per_s, rounds)


def measure_throughput(rounds: int) -> dict[str, Sides]:
    def decoded(samples: tf.data.Dataset) -> tf.data.Dataset:
        return imagenet.training_batches(samples, 224, 32)

    return {"110 kB, decoded": compare("train-000*", decoded, rounds), **undecoded(rounds)}


def undecoded(rounds: int) -> dict[str, Sides]:
    patterns = {"110 kB": "slow/large-*", "1 kB": "slow/small-*"}
    return {
        name: compare(pattern, lambda samples: samples.batch(32), rounds)
        for name, pattern in patterns.items()
    }


def measure_latency(rounds: int) -> dict[str, Sides]:
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "latency.so", SHIM, "-ldl"], check=True)
    results = {}
    for latency_ms in LATENCIES_MS:
        environ = {"LD_PRELOAD": os.path.abspath("latency.so"), "LATENCY_MS": str(latency_ms)}
        command = [sys.executable, __file__, "--delayed", "--rounds", str(rounds)]
        output = subprocess.check_output(command, env=os.environ | environ, text=True)
        for name, sides in common.parse_result(output).items():
            results[f"{name}, {latency_ms} ms of latency"] = sides
    return results


PARTS = {
    "bytes": measure_bytes,
    "steps": measure_steps,
    "throughput": measure_throughput,
    "latency": measure_latency,
}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", default=list(PARTS), help=", ".join(PARTS))
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--delayed", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown: {', '.join(unknown)}")
    if options.delayed:
        common.print_result(undecoded(options.rounds))
        return

    parts = json.loads(STORED.read_text())["parts"] if STORED.exists() else {}
    with tempfile.TemporaryDirectory(prefix="tfdist-bench-") as folder:
        os.chdir(folder)
        record_files.write_files(np.random.default_rng(0))
        for name in options.parts:
            parts[name] = PARTS[name](options.rounds)
            common.write("records", {"parts": parts})
    for table in figures.TABLES:
        for row in table(json.loads(STORED.read_text())):
            print(" | ".join(row))


if __name__ == "__main__":
    main()

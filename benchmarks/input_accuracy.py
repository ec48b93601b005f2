"""The accuracy of `shard_input` on sorted records, beside one process of plain Keras.

    python benchmarks/input_accuracy.py

A network with batch normalization learns Fashion-MNIST from files that are sorted by class, through
a shuffle buffer that holds them all. Results go to results/input_accuracy.json.
"""

import argparse
import json
import pathlib
import subprocess
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "examples"))

import common
import fashion_mnist
import keras
import numpy as np
import tensorflow as tf

RANKS = 4
BATCH = 512
EPOCHS = 3
RECORD_BYTES = 1 + 28 * 28
# The share of the samples in each file.
LAYOUTS = {"One sorted file": [1], "Ten unequal files": [1, 14, 2, 25, 3, 8, 20, 5, 12, 10]}


def write_files(folder: pathlib.Path) -> None:
    (images, labels), _ = fashion_mnist.load_data()
    records = np.column_stack([labels, images.reshape(len(images), -1)])
    records = records[np.argsort(labels, kind="stable")]
    for layout, shares in enumerate(LAYOUTS.values()):
        ends = np.cumsum(shares) * len(records) // sum(shares)
        for number, part in enumerate(np.split(records, ends[:-1])):
            part.tofile(folder / f"{layout}-{number}.bin")


def decode(records: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    values = tf.io.decode_raw(records, tf.uint8)
    return tf.reshape(values[1:], (28, 28)), values[0]


def train(files: list[str], seed: int) -> float:
    """Returns the accuracy on the test set."""
    (_, labels), test = fashion_mnist.load_data()
    steps = EPOCHS * -(-len(labels) // BATCH)
    keras.utils.set_random_seed(seed)
    records = tf.data.FixedLengthRecordDataset(files, RECORD_BYTES)
    batches = records.shuffle(len(labels)).map(decode).batch(BATCH).prefetch(2)
    model = fashion_mnist.plain_network(fashion_mnist.batch_norm_momentum(steps))
    optimizer = keras.optimizers.Adam(keras.optimizers.schedules.CosineDecay(0.005, steps))
    model.compile(optimizer, "sparse_categorical_crossentropy", metrics=["accuracy"])
    model.fit(batches, epochs=EPOCHS, shuffle=False, verbose=0)
    return model.evaluate(*test, batch_size=2000, verbose=0)[1]


def run_side(side: str, folder: pathlib.Path, seeds: int) -> None:
    is_chief = True
    if side == "shard_input":
        import tfdist

        is_chief = tfdist.distribute(shard_input=True).is_chief
    accuracies = {}
    for layout, name in enumerate(LAYOUTS):
        files = sorted(map(str, folder.glob(f"{layout}-*.bin")))
        accuracies[name] = [train(files, seed) for seed in range(seeds)]
    if is_chief:
        (folder / f"{side}.json").write_text(json.dumps(accuracies))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--side", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.side:
        run_side(options.side[0], pathlib.Path(options.side[1]), options.seeds)
        return

    launcher = [pathlib.Path(sys.executable).with_name("tfdist"), "run", "-np", str(RANKS)]
    accuracies: dict[str, dict[str, list[float]]] = {name: {} for name in LAYOUTS}
    with tempfile.TemporaryDirectory() as temporary:
        folder = pathlib.Path(temporary)
        write_files(folder)
        for side, prefix in (("plain", []), ("shard_input", launcher)):
            arguments = [f"--seeds={options.seeds}", "--side", side, temporary]
            subprocess.run([*prefix, sys.executable, __file__, *arguments], check=True)
            for name, values in json.loads((folder / f"{side}.json").read_text()).items():
                accuracies[name][side] = values
    print(json.dumps(accuracies, indent=1))
    common.write("input_accuracy", {"accuracies": accuracies})


if __name__ == "__main__":
    main()

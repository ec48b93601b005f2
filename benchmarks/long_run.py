"""Follows a rank's threads, file descriptors and memory over 2,000 short epochs.

    python benchmarks/long_run.py

Two ranks validate and write a checkpoint in each epoch. Each figure is the largest of 200 epochs.
Writes benchmarks/results/long_run.json.
"""

import argparse
import tempfile

import common
import psutil

import tfdist

WINDOWS = 10


def train(epochs: int, folder: str) -> list[dict[str, int]]:
    import keras
    import numpy as np
    import tensorflow as tf

    tfdist.distribute()
    process = psutil.Process()
    samples = []

    def record(epoch, logs):
        megabytes = process.memory_info().rss // 10**6
        samples.append(
            {"threads": process.num_threads(), "descriptors": process.num_fds(), "MB": megabytes}
        )

    arrays = np.ones((32, 8), "float32"), np.ones((32, 1), "float32")
    dataset = tf.data.Dataset.from_tensor_slices(arrays).shuffle(32).batch(16).prefetch(1)
    model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(1)])
    model.compile("adam", "mse")
    callbacks = [
        tfdist.callbacks.CheckpointAndResume(folder),
        keras.callbacks.LambdaCallback(on_epoch_end=record),
    ]
    model.fit(
        dataset,
        validation_data=arrays,
        epochs=epochs,
        callbacks=callbacks,
        shuffle=False,
        verbose=0,
    )
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(description="Looks for leaks.")
    parser.add_argument("--epochs", type=int, default=2000)
    epochs = parser.parse_args().epochs
    with tempfile.TemporaryDirectory(prefix="tfdist-bench-") as folder:
        samples, _ = tfdist.run(train, epochs, folder, np=2)
    length = max(epochs // WINDOWS, 1)
    results = {}
    for name in samples[0]:
        values = [sample[name] for sample in samples]
        results[name] = [max(values[start : start + length]) for start in range(0, epochs, length)]
        print(f"{name:12}", *results[name])
    common.write("long_run", {"epochs": epochs, "largest": results})


if __name__ == "__main__":
    main()

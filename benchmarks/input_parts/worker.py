"""The program of each rank: `worker.py SOCKET SIDE EPOCHS NAME...`."""

import gc
import importlib
import pathlib
import re
import sys
import time
from multiprocessing.connection import Client

import keras
import numpy as np
import tensorflow as tf

from input_parts.pipelines import PIPELINES, trivial_model

EXAMPLE_BATCH = 64
EXAMPLE_SIZE = 64


class Turns(keras.callbacks.Callback):
    """Begins each epoch when it is told to, and reports what the epoch has used."""

    def __init__(self, address: str) -> None:
        super().__init__()
        self._driver = Client(address, "AF_UNIX")

    def on_epoch_begin(self, epoch, logs=None):
        self._driver.send("ready")
        self._driver.recv()
        pathlib.Path("/proc/self/clear_refs").write_text("5")  # resets the peak of memory
        self._before = usage()

    def on_epoch_end(self, epoch, logs=None):
        used = dict(zip(("wall_s", "cpu_s", "read_bytes"), usage() - self._before, strict=True))
        self._driver.send(used | {"peak_bytes": 1024 * process_figure("status", "VmHWM")})


def process_figure(file: str, name: str) -> int:
    return int(re.search(rf"{name}:\s*(\d+)", pathlib.Path("/proc/self", file).read_text())[1])


def usage() -> np.ndarray:
    return np.array([time.perf_counter(), time.process_time(), process_figure("io", "rchar")])


def train_example(turns: Turns, epochs: int) -> None:
    example = importlib.import_module("imagenet")
    samples = example.read_samples("example", "train", "train-*", shuffle=True)
    batches = example.training_batches(samples, EXAMPLE_SIZE, EXAMPLE_BATCH)
    model = example.build_model(EXAMPLE_SIZE, is_small=True)
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.SGD(0.01, 0.9), loss)
    model.fit(batches, epochs=epochs, shuffle=False, verbose=0, callbacks=[turns])


def train_example_by_hand(turns: Turns, epochs: int) -> None:
    """Horovod does not support `fit` of Keras 3, so this is the loop of its guide."""
    import horovod.tensorflow as hvd

    hvd.init()
    example = importlib.import_module("imagenet")
    names = tf.data.Dataset.from_tensor_slices(example.list_images("example", "train"))
    names = names.shard(hvd.size(), hvd.rank()).shuffle(len(names))
    samples = names.map(lambda file, label: (tf.io.read_file(file), label), tf.data.AUTOTUNE)
    batches = example.training_batches(samples, EXAMPLE_SIZE, EXAMPLE_BATCH // hvd.size())
    model = example.build_model(EXAMPLE_SIZE, is_small=True)
    hvd.broadcast_variables([variable.value for variable in model.variables], 0)
    optimizer = keras.optimizers.SGD(0.01, 0.9)
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)

    @tf.function
    def step(images, labels):
        with tf.GradientTape() as tape:
            value = loss(labels, model(images, training=True))
        gradients = hvd.grouped_allreduce(tape.gradient(value, model.trainable_variables))
        optimizer.apply(gradients, model.trainable_variables)

    for epoch in range(epochs):
        turns.on_epoch_begin(epoch)
        for images, labels in batches:
            step(images, labels)
        turns.on_epoch_end(epoch)


def main(address: str, side: str, epochs: str, *names: str) -> None:
    turns = Turns(address)
    if side in ("default", "shard_input"):
        importlib.import_module("tfdist").distribute(shard_input=side == "shard_input")
    for name in names:
        if name == "example":
            (train_example_by_hand if side == "horovod" else train_example)(turns, int(epochs))
        else:
            arguments = {"epochs": int(epochs), "shuffle": False, "verbose": 0}
            trivial_model(name).fit(PIPELINES[name](), callbacks=[turns], **arguments)
            gc.collect()


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Random scripts that read random `tf.data` chains, in their own loops and through Keras."""

import os
import random

import keras
import numpy as np
import tensorflow as tf
from tensorflow.python.eager import context

Dataset = tf.data.Dataset
KINDS = ("shuffle", "shuffle", "cache", "take", "skip", "zip", "map", "map")
# AutoGraph would take longer than all the reading.
unconverted = tf.autograph.experimental.do_not_convert


def without_tuning():
    """Returns options with which iterators start and end sooner."""
    options = tf.data.Options()
    options.autotune.enabled = False
    options.experimental_optimization.apply_default_optimizations = False
    return options


class Chains:
    """Two chains of batches with a common start, as a split into training and test data has."""

    def __init__(self, seed, folder):
        self.draw = random.Random(seed)
        self.prefix = os.path.join(folder, f"chain{seed}")
        self.steps = []
        values = np.arange(self.draw.randint(20, 30), dtype="float32")[:, None]
        source = Dataset.from_tensor_slices((values, -values))
        if seed % 5:
            source = source.with_options(without_tuning())
        common = self.extend(source, 4, is_batched=False)
        self.datasets = [self.branch(common), self.branch(common)]

    def branch(self, data):
        self.steps.append("|")
        data = self.extend(data, 2, is_batched=False)
        drops_remainder = len(data) >= 4 and self.draw.random() < 0.25
        size = 4 if drops_remainder else self.draw.randint(3, 5)
        return self.extend(self.apply(data, "batch", size, drops_remainder), 2, is_batched=True)

    def extend(self, data, most, *, is_batched):
        for kind in self.draw.choices(KINDS, k=self.draw.randint(0, most)):
            data = self.transform(data, kind, is_batched)
        return data

    def apply(self, data, method, *arguments):
        self.steps.append(f"{method}{arguments}")
        return getattr(data, method)(*arguments)

    def transform(self, data, kind, is_batched):
        draw = self.draw
        if kind == "shuffle":
            seed = draw.choice([None, 1])
            return self.apply(data, kind, draw.choice([3, 40]), seed, draw.random() < 0.8)
        if kind == "take":
            return self.apply(data, kind, draw.randint(len(data) // 2 + 1, len(data) + 1))
        if kind == "skip":
            return self.apply(data, kind, draw.randint(0, len(data) // 3))
        if kind == "cache":
            file = draw.choice(["", "", f"{self.prefix}-{len(self.steps)}"])
            self.steps.append("cache(file)" if file else "cache()")
            return data.cache(file)

        self.steps.append(kind)
        if kind == "map":
            return data.map(unconverted(lambda x, y: (x + 1, y)))
        offsets = Dataset.range(len(data), output_type=tf.float32)
        if not is_batched:
            offsets = offsets.shuffle(40)
        add = unconverted(lambda pair, offset: (pair[0] + offset / 32, pair[1]))
        return Dataset.zip((data, offsets)).map(add)


def identity_model():
    """Returns a model that never learns, so that its losses identify its batches."""
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, kernel_initializer="ones")])
    model.compile(keras.optimizers.SGD(0.0), "mse")
    return model


def read(reader, model, data):
    if reader == "loop":
        return np.concatenate([x for x, _ in data]).ravel().tolist()
    if reader == "predict":
        return model.predict(data, verbose=0).ravel().tolist()
    losses = []
    record = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: losses.append(float(logs["loss"]))
    )
    model.fit(data, epochs=2, shuffle=False, verbose=0, callbacks=[record])
    return losses


def run_script(seed, model, folder):
    """Returns a description of a script, and what each of its passes has read."""
    if context.global_seed() != 1:
        tf.random.set_seed(1)
    # This seeds unseeded shuffles. `set_seed` would also discard the compiled steps.
    context.context()._rng.seed(seed)
    chains = Chains(seed, folder)
    passes = [("loop", 0), ("loop", 1), ("fit", 0), ("predict", 1)]
    if seed % 3 == 0:
        passes.append(("predict", 0))
    chains.draw.shuffle(passes)
    passes += [("loop", 0), ("loop", 1)]
    results = [read(reader, model, chains.datasets[index]) for reader, index in passes]
    return f"seed {seed}: {' '.join(chains.steps)} {passes}", results


def run_plain_scripts(seeds):
    """Returns the results by seed."""
    model = identity_model()
    return {seed: run_script(seed, model, ".") for seed in seeds}

"""A model whose weights show which samples each step has seen, and which number each has drawn."""

import logging
import os

import keras
import numpy as np
import tensorflow as tf

IDS = 64
MAX_DRAW = 2**20  # sums of a few are exact in float32


def features(sample, draw=0):
    """Works on one id, and on a batch of them."""
    one_hot = tf.one_hot(sample, IDS)
    drawn = one_hot * tf.cast(draw, tf.float32)[..., None]
    return tf.concat([one_hot, drawn], -1), tf.ones_like(one_hot[..., :1]) * 1e20


def numpy_features(samples, draws=0):
    one_hot = np.eye(IDS, dtype="float32")[samples]
    drawn = one_hot * np.float32(draws)[..., None]
    return np.concatenate([one_hot, drawn], -1), np.ones_like(one_hot[..., :1]) * 1e20


def counting_model(*layers, **compile_arguments):
    """Each step adds the features of its samples to the weights."""
    dense = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
    model = keras.Sequential([keras.Input((2 * IDS,)), *layers, dense])
    loss = keras.losses.MeanAbsoluteError(reduction="sum")
    model.compile(keras.optimizers.SGD(1.0), loss, **compile_arguments)
    return model


class Unsaved(keras.callbacks.Callback):
    """A callback of which a checkpoint holds nothing."""

    def get_state(self):
        return {}

    def set_state(self, state):
        pass


class Interrupted(Exception):
    pass


class Interrupt(Unsaved):
    def __init__(self, step):
        super().__init__()
        self._steps = iter(range(step, -1, -1))

    def on_train_batch_end(self, batch, logs=None):
        if next(self._steps) == 0:
            raise Interrupted


class Batches(Unsaved):
    """Records the global batches of a `counting_model`, by epoch and step."""

    def __init__(self):
        super().__init__()
        self.seen = {}

    def on_epoch_begin(self, epoch, logs=None):
        self._epoch = epoch

    def on_train_batch_begin(self, batch, logs=None):
        self.model.set_weights([np.zeros((2 * IDS, 1))])

    def on_train_batch_end(self, batch, logs=None):
        counts, draws = self.model.get_weights()[0].reshape(2, IDS).round().astype(int)
        samples = np.repeat(np.arange(IDS), counts).tolist()
        self.seen[self._epoch, batch] = samples, draws[counts > 0].tolist()

    def of_epoch(self, epoch):
        return [samples for (at, _), (samples, _) in sorted(self.seen.items()) if at == epoch]

    def samples(self, epoch):
        return sorted(sum(self.of_epoch(epoch), []))

    def sizes(self, epoch):
        return list(map(len, self.of_epoch(epoch)))

    def assert_independent_draws(self):
        """Ranks with one stream would draw half of the numbers or more twice."""
        draws = [draw for (epoch, _), (_, own) in self.seen.items() if epoch == 0 for draw in own]
        assert len(set(draws)) >= len(draws) - 1, draws


def fit(model, data, callbacks=(), **arguments):
    batches = Batches()
    arguments = {"shuffle": False, "verbose": 0, **arguments}
    model.fit(data, callbacks=[*callbacks, batches], **arguments)
    return batches


def logged_lines():
    lines = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("tfdist").addHandler(handler)
    logging.getLogger("tfdist").setLevel(logging.INFO)
    return lines


def text_files(*sizes):
    """Writes consecutive ids, one to a line, into the current folder."""
    names = []
    for number, end in enumerate(np.cumsum(sizes)):
        names.append(f"{'-'.join(map(str, sizes))}.{number}.txt")
        temporary = f"{os.getpid()}.tmp"  # another rank may be reading the file
        with open(temporary, "w") as file:
            file.writelines(f"{sample}\n" for sample in range(end - sizes[number], end))
        os.replace(temporary, names[-1])
    return names


def parse(line):
    return tf.strings.to_number(line, tf.int64)

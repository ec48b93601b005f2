"""Which source each kind of input gets, as real jobs show it."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tfdist._compat.calls import current_call
from tfdist._compat.inputs import py_dataset_class

X = np.arange(16, dtype="float32")[:, None]
Policy = tf.data.experimental.AutoShardPolicy


class Batches(py_dataset_class()):
    def __len__(self):
        return 4

    def __getitem__(self, index):
        return X[4 * index : 4 * index + 4], X[4 * index : 4 * index + 4]


class Rows(Batches):
    def num_rows(self, index):
        return 4

    def rows(self, index, start, stop):
        return tuple(part[start:stop] for part in self[index])


def generator():
    yield from (Batches()[index] for index in range(4))


def samples():
    return tf.data.Dataset.from_tensor_slices((X, X))


def with_policy(dataset, policy):
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = policy
    return dataset.with_options(options)


def through_python(stateful):
    def call(x, y):
        same = tf.numpy_function(np.copy, [x], tf.float32, stateful=stateful)
        return tf.ensure_shape(same, [1]), y

    return samples().map(call, 2).batch(4)


INPUTS = {
    "arrays": lambda: {"x": X, "y": X},
    "dataset": lambda: {"x": samples().batch(4)},
    "DATA": lambda: {"x": with_policy(samples().batch(4), Policy.DATA)},
    "OFF": lambda: {"x": with_policy(samples().shard(2, this_rank()).batch(2), Policy.OFF)},
    "stateless Python": lambda: {"x": through_python(stateful=False)},
    "stateful Python": lambda: {"x": through_python(stateful=True)},
    "from_generator": lambda: {
        "x": tf.data.Dataset.from_generator(
            generator, output_signature=(tf.TensorSpec([4, 1]),) * 2
        )
    },
    "generator": lambda: {"x": generator()},
    "PyDataset": lambda: {"x": Batches()},
    "rows": lambda: {"x": Rows()},
    "rows, class_weight": lambda: {"x": Rows(), "class_weight": dict.fromkeys(range(16), 1.0)},
}
EVERY_RANK = dict.fromkeys(INPUTS, "GlobalInput") | {
    "OFF": "PerRankInput",
    "rows": "PreshardedInput",
}
DEFAULT = EVERY_RANK | dict.fromkeys(
    ["stateful Python", "from_generator", "generator", "PyDataset", "rows, class_weight"],
    "ReadOnceInput",
)
SPLIT = dict.fromkeys(
    ["dataset", "stateless Python", "stateful Python", "PyDataset", "rows, class_weight"],
    "SplitInput",
)
JOBS = {
    "default": (dict, DEFAULT),
    "shard_input": (lambda: {"shard_input": True}, DEFAULT | SPLIT),
    "sync": (lambda: {"sync": tfdist.sync.LocalSGD(2)}, EVERY_RANK),
}


def source_of(model, arguments):
    names = []

    def record(logs):
        names.append(type(current_call().epochs.distributed_dataset._source).__name__)

    callback = keras.callbacks.LambdaCallback(on_train_begin=record)
    model.fit(**arguments, epochs=0, shuffle=False, verbose=0, callbacks=[callback])
    return names[0]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_routes_of_fit():
    for job, (options, expected) in JOBS.items():
        with tfdist.HierarchicalStrategy(**options()).scope():
            model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
            model.compile("sgd", "mse")
        routes = {name: source_of(model, make()) for name, make in INPUTS.items()}
        assert routes == expected, job

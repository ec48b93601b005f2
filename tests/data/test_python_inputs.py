"""Inputs other than a `tf.data.Dataset`: each rank reads only its shards, where partial reads are
possible.
"""

import importlib.util
import math

import keras
import numpy as np
import pytest

from tests.support.callbacks.checkpoint_and_resume import crashed, run, shared_folder
from tests.support.data.python_inputs import fails_on_all_ranks
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.training import some_data
from tests.support.versions import needs_keras
from tfdist import HierarchicalStrategy
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.data.python.partial_reads import ShardReader
from tfdist.errors import UnsupportedError

KERAS_3 = not keras.__version__.startswith("2.")
PyDataset = keras.utils.PyDataset if KERAS_3 else keras.utils.Sequence
ROWS, BATCH = 404, 16  # the last batch has 4 samples


class Rows(PyDataset):
    """Batches that can be read in part, and that count the samples read."""

    def __init__(self, seed=0, **kwargs):
        super().__init__(**kwargs)
        rng = np.random.default_rng(seed)
        self.x = rng.normal(size=(ROWS, 3)).astype("float32")
        self.y = rng.normal(size=(ROWS, 1)).astype("float32")
        self.read = 0

    def __len__(self):
        return math.ceil(ROWS / BATCH)

    def num_rows(self, index):
        return min(BATCH, ROWS - index * BATCH)

    def rows(self, index, start, stop):
        self.read += stop - start
        chosen = slice(index * BATCH + start, index * BATCH + stop)
        return self.x[chosen], self.y[chosen]

    def __getitem__(self, index):
        return self.rows(index, 0, self.num_rows(index))


class WholeBatches(Rows):
    num_rows = None

    def __getitem__(self, index):
        return self.x[index * BATCH : (index + 1) * BATCH], self.y[
            index * BATCH : (index + 1) * BATCH
        ]


def build():
    # Has no weights before it sees data.
    model = keras.Sequential([keras.layers.Dense(1, kernel_initializer="ones")])
    model.compile(keras.optimizers.SGD(0.05), "mse", metrics=["mae"])
    return model


def trained(model, data, **kwargs):
    """The results of `fit`, `evaluate` and `predict`, each on newly created data."""
    history = model.fit(data(), validation_data=data(), epochs=2, verbose=0, **kwargs).history
    weights = [weight.ravel() for weight in model.get_weights()]
    return [
        *history.values(),
        *weights,
        model.evaluate(data(), verbose=0),
        model.predict(data(), verbose=0),
    ]


def assert_same(actual, expected):
    assert len(actual) == len(expected)
    for mine, other in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, other, rtol=1e-5, atol=1e-5)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_a_pydataset_is_read_in_part():
    expected = plain_reference("a PyDataset", lambda: trained(build(), Rows, shuffle=False))
    strategy = HierarchicalStrategy()
    with strategy.scope():
        model = build()
    assert_same(trained(model, Rows, shuffle=False), expected)

    data = Rows()
    model.fit(data, epochs=4, verbose=0)
    read = strategy.extended.group.all_gather_stacked(np.array([data.read])).sum()
    looked_at = 3 * BATCH  # by Keras, to know the shapes
    assert 4 * ROWS <= read <= 1.05 * 4 * ROWS + looked_at, read
    data.y = (data.y > 0).astype("float32")
    weighted = model.fit(data, class_weight={0: 1.0, 1: 2.0}, epochs=1, verbose=0)
    assert np.isfinite(weighted.history["loss"]).all()


def test_rows_must_return_the_requested_slice():
    data = Rows()
    data.rows = lambda index, start, end: (data.x[:BATCH], data.y[:BATCH])
    with refused(UnsupportedError, dataset="Rows", index=0, start=0, stop=8, returned=16):
        ShardReader(data, World(0, Topology(("a", "b"), (1, 1))))[0]
    data.rows = lambda index, start, end: (data.x[: end - start], data.y[: end - start])
    with refused(UnsupportedError, index=0, start=1, stop=2) as caught:
        ShardReader(data, World(0, Topology(("a", "b"), (1, 1)))).probe()
    assert "returned" not in caught.value.received


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_pydatasets_that_differ():
    strategy = HierarchicalStrategy()
    with strategy.scope():
        model = build()
    fails_on_all_ranks(model, Rows(seed=strategy.rank), "it comes from Python code")


@pytest.mark.slow
@pytest.mark.skipif(
    not KERAS_3 or not importlib.util.find_spec("torch"),
    reason="needs torch, and Keras 3, which takes its DataLoader",
)
@on_ranks(Layout(2, 1, "mpi"))
def test_torch_loaders_that_differ():
    import torch

    strategy = HierarchicalStrategy()
    with strategy.scope():
        model = build()
    data = Rows(seed=strategy.rank)
    rows = torch.utils.data.TensorDataset(torch.from_numpy(data.x), torch.from_numpy(data.y))
    with refused(UnsupportedError, ranks=[1]):
        model.fit(torch.utils.data.DataLoader(rows, batch_size=BATCH), shuffle=False, verbose=0)


def pairs(count=ROWS):
    """A grain dataset of samples, and the list of those that were fetched."""
    import grain

    unsharded = Rows()
    fetched = []

    def fetch(number):
        fetched.append(number)
        return unsharded.x[number], unsharded.y[number]

    return grain.MapDataset.range(count).shuffle(seed=1).map(fetch), fetched


@pytest.mark.slow
@pytest.mark.skipif(
    not (KERAS_3 and importlib.util.find_spec("grain")),
    reason="needs grain, which Keras 2 does not take",
)
@needs_keras("3.11", "Grain inputs")
@on_ranks(Layout(2, 1, "mpi"))
def test_grain_datasets():
    expected = plain_reference(
        "a grain dataset", lambda: trained(build(), lambda: pairs()[0].batch(BATCH), shuffle=False)
    )
    strategy = HierarchicalStrategy()
    with strategy.scope():
        model = build()
    assert_same(trained(model, lambda: pairs()[0].batch(BATCH), shuffle=False), expected)

    data, fetched = pairs()
    model.fit(data.batch(BATCH), epochs=4, shuffle=False, verbose=0)
    read = strategy.extended.group.all_gather_stacked(np.array([len(fetched)])).sum()
    assert 4 * ROWS <= read <= 1.05 * 4 * ROWS, read
    unsharded = trained(
        model, lambda: pairs()[0].batch(BATCH).map(lambda batch: batch), shuffle=False
    )
    assert len(unsharded) == len(expected)
    other = data.shuffle(seed=strategy.rank).batch(BATCH)
    fails_on_all_ranks(model, other, "it is shuffled with a different seed", shuffle=False)


class Shuffled(PyDataset):
    """Is read in another order in each epoch."""

    def __init__(self):
        super().__init__()
        self.x, self.y = some_data()
        self.rng, self.order = np.random.default_rng(0), np.arange(len(self.x))

    def __len__(self):
        return 4

    def on_epoch_end(self):
        self.rng.shuffle(self.order)

    def num_rows(self, index):
        return len(self.x) // 4

    def rows(self, index, start, stop):
        first = index * len(self.x) // 4
        chosen = self.order[first + start : first + stop]
        return self.x[chosen], self.y[chosen]

    def __getitem__(self, index):
        return self.rows(index, 0, self.num_rows(index))


def check_resumes(data, name=""):
    """Resumes between epochs and within one, with data that each start of the script creates
    again.
    """
    strategy = HierarchicalStrategy()
    kwargs = {"data": data, "strategy": strategy, "settings": {"every_steps": 1}}
    uninterrupted, _ = run(shared_folder(strategy, f"whole{name}"), 3, **kwargs)
    # Killed in the second epoch, resumed to the end of that one, and resumed again to the end.
    crashed(shared_folder(strategy, f"parts{name}"), 2, [(1, 2)], list, **kwargs)
    parts, _ = run(shared_folder(strategy, f"parts{name}"), 3, **kwargs)
    for mine, other in zip(parts.get_weights(), uninterrupted.get_weights(), strict=True):
        np.testing.assert_allclose(mine, other, atol=1e-6)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_pydataset_goes_on_where_it_was():
    # Keras 2 shuffles by Python's global generator.
    check_resumes(lambda: {"x": Shuffled(), "shuffle": KERAS_3})


def grain_batches():
    import grain

    x, y = some_data()
    return (
        grain.MapDataset.range(len(x))
        .shuffle(seed=1)
        .map(lambda number: (x[number], y[number]))
        .batch(12)
    )


@pytest.mark.slow
@pytest.mark.skipif(
    not (KERAS_3 and importlib.util.find_spec("grain")),
    reason="needs grain, which Keras 2 does not take",
)
@needs_keras("3.11", "Grain inputs")
@on_ranks(Layout(2, 1, "mpi"))
def test_grain_resumes():
    check_resumes(lambda: {"x": grain_batches(), "shuffle": False})
    check_resumes(
        lambda: {"x": grain_batches().repeat(), "steps_per_epoch": 3, "shuffle": False}, "-endless"
    )

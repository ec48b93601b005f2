"""Each variable is updated by one rank, which alone holds its optimizer state."""

import pathlib
import shutil

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.callbacks.checkpoint_and_resume import assert_same_weights, run, shuffled
from tests.support.callbacks.snapshot import snapshot
from tests.support.comm.reducers.reducers import place_ranks
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference, tfdist_reference
from tests.support.sharding.optimizer_sharding import (
    ACCUMULATING,
    assert_trained_as_in_one_process,
    train_accumulating,
)
from tests.support.step.training_methods import EMA_FREQUENCY
from tests.support.training import optimizer_state
from tests.support.versions import has_working_muon
from tfdist import HierarchicalStrategy
from tfdist._compat.optimizers.slots import slots_of
from tfdist._compat.variables import copies, unwrap
from tfdist.callbacks import CheckpointAndResume, OptimizerRestart, RollbackOnDivergence
from tfdist.errors import (
    IncompatibleFeaturesError,
    InvalidArgumentError,
    UnsupportedError,
    UsageError,
)
from tfdist.optimizers import DGC, GlobalClip, KFAC, LARS
from tfdist.plans import shards

OPTIMIZERS = {
    "SGD": lambda: keras.optimizers.SGD(0.05, momentum=0.9, nesterov=True),
    "Adam": lambda: keras.optimizers.AdamW(0.01, weight_decay=0.1),
    "LARS": lambda: LARS(0.1),
    "clipped": lambda: GlobalClip(keras.optimizers.RMSprop(0.01), global_clipnorm=0.3),
}
if has_working_muon():
    OPTIMIZERS["Muon"] = lambda: keras.optimizers.Muon(0.01)
if keras.__version__ >= "3":
    OPTIMIZERS["average"] = lambda: keras.optimizers.Lamb(
        0.01, use_ema=True, ema_overwrite_frequency=EMA_FREQUENCY
    )
    OPTIMIZERS["average inside"] = lambda: GlobalClip(
        keras.optimizers.Adafactor(0.01, use_ema=True), global_clipnorm=0.3
    )
if "Muon" not in OPTIMIZERS:
    OPTIMIZERS["Adafactor"] = lambda: keras.optimizers.Adafactor(0.01)


class Slots(keras.callbacks.Callback):
    """Records this rank's optimizer state as a share of the weights' bytes."""

    def on_train_batch_end(self, batch, logs=None):
        pairs = slots_of(getattr(self.model.optimizer, "inner_optimizer", self.model.optimizer))
        held = sum(copies(slot)[0].numpy().nbytes for slot, _ in pairs)
        self.share = held / sum(unwrap(variable).numpy().nbytes for _, variable in pairs)


def train(optimizer, callbacks=(), fits=1):
    """The weights and the optimizer's state after each `fit`, in one list; two or three ranks can
    share the layers evenly.
    """
    keras.utils.set_random_seed(1)
    x, y = np.random.default_rng(0).normal(size=(2, 48, 12)).astype("float32")
    results = []
    hidden = [keras.layers.Dense(units, "tanh") for units in (12, 12, 6)]
    model = keras.Sequential([keras.Input((12,)), *hidden, keras.layers.Dense(12)])
    model.compile(OPTIMIZERS[optimizer](), "mse")
    for _ in range(fits):
        model.fit(
            x, y, batch_size=12, epochs=2, shuffle=False, verbose=0, callbacks=list(callbacks)
        )
        results += [*model.get_weights(), *optimizer_state(model.optimizer)]
    return results


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"), Layout(3, 1, "tensorflow"))
def test_weights_are_those_of_one_process_and_of_an_optimizer_that_is_not_sharded():
    slots = Slots()
    results = {}
    for optimizer in OPTIMIZERS:
        needs_tfdist = optimizer in ("LARS", "clipped", "average inside")
        reference = tfdist_reference if needs_tfdist else plain_reference
        expected = reference(
            f"sharded {optimizer}", lambda optimizer=optimizer: train(optimizer, fits=2)
        )
        strategy = HierarchicalStrategy(shard_optimizer=True)
        with strategy.scope():
            results[optimizer] = train(optimizer, [slots], fits=2)
        assert slots.share <= 1.25 / strategy.size, optimizer
        for mine, theirs in zip(results[optimizer], expected, strict=True):
            np.testing.assert_allclose(mine, theirs, atol=1e-5, err_msg=optimizer)
    # The second needs the norm of the gradients that other ranks own.
    for optimizer in ("Adam", "clipped"):
        with HierarchicalStrategy().scope():
            expected = train(optimizer)
        for mine, theirs in zip(results[optimizer][: len(expected)], expected, strict=True):
            np.testing.assert_allclose(mine, theirs, rtol=0, atol=1e-6, err_msg=optimizer)
    # On three ranks, a kernel that has not a row for each.
    with HierarchicalStrategy(shard_optimizer=True).scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(64)])
        model.compile("adam", "mse")
        model.fit(np.ones((6, 2)), np.ones((6, 64)), batch_size=6, verbose=0)


class Positions(keras.layers.Layer):
    """TensorFlow cannot infer the shape of its gradient."""

    def build(self, shape):
        self.table = self.add_weight(shape=(6, 4), initializer="ones", name="table")

    def call(self, x):
        @tf.custom_gradient
        def read(table):
            return tf.identity(table), lambda gradient: tf.raw_ops.PlaceholderWithDefault(
                input=gradient, shape=None
            )

        return x * read(tf.convert_to_tensor(self.table))

    def compute_output_shape(self, shape):
        return shape


class PositionsWithShape(Positions):
    """The reference's layer, since plain Muon cannot take a gradient of unknown rank."""

    def call(self, x):
        return x * self.table


def train_positions(optimizer, layer=Positions):
    keras.utils.set_random_seed(1)
    x = np.random.default_rng(0).normal(size=(8, 6, 4)).astype("float32")
    model = keras.Sequential([keras.Input((6, 4)), layer(), keras.layers.Dense(4)])
    model.compile(OPTIMIZERS[optimizer](), "mse")
    model.fit(x, -x, batch_size=4, shuffle=False, verbose=0)
    return model.get_weights()


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_gradients_of_unknown_shape():
    # The table is split by rows, unless the optimizer needs full matrices.
    for optimizer in ("Adam", "LARS", "Muon" if "Muon" in OPTIMIZERS else "Adafactor"):
        reference = tfdist_reference if optimizer == "LARS" else plain_reference
        expected = reference(
            f"positions {optimizer}",
            lambda optimizer=optimizer: train_positions(optimizer, PositionsWithShape),
        )
        with HierarchicalStrategy(shard_optimizer=True).scope():
            actual = train_positions(optimizer)
        for mine, theirs in zip(actual, expected, strict=True):
            np.testing.assert_allclose(mine, theirs, atol=1e-5, err_msg=optimizer)


def train_on_batches():
    keras.utils.set_random_seed(1)
    x = np.random.default_rng(0).normal(size=(12, 12)).astype("float32")
    model = keras.Sequential(
        [keras.Input((12,)), keras.layers.Dense(12, "tanh"), keras.layers.Dense(4)]
    )
    model.compile("adam", "mse")
    for _ in range(3):
        model.train_on_batch(x, x[:, :4])
    return model.get_weights()


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_train_on_batch_callbacks_and_unknown_state():
    check_train_on_batch()
    check_callbacks_that_change_optimizer_state()
    check_state_of_no_variable_is_refused()


def check_train_on_batch():
    expected = plain_reference("sharded batches", train_on_batches)
    with HierarchicalStrategy(shard_optimizer=True).scope():
        actual = train_on_batches()
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5)


def check_state_of_no_variable_is_refused():
    class Own(keras.optimizers.SGD):
        def build(self, variables):
            super().build(variables)
            self.own = [
                self.add_variable(shape=variable.shape, initializer="zeros", name="own")
                for variable in variables
            ]

    with HierarchicalStrategy(shard_optimizer=True).scope():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        model.compile(Own(0.1), "mse")
    with refused(UnsupportedError, optimizer="Own", variable=...) as caught:
        model.fit(np.ones((8, 4)), np.ones((8, 1)), verbose=0)
    assert "own" in caught.value.received["variable"]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_saved_models_hold_the_whole_optimizer_state():
    class Reader(keras.callbacks.Callback):
        """A callback that reads a slot, on one rank."""

        def on_epoch_end(self, epoch, logs=None):
            held = [copies(slot)[0].numpy().size > 0 for slot, _ in slots_of(self.model.optimizer)]
            slot, _ = slots_of(self.model.optimizer)[held.index(False)]
            with pytest.raises(UsageError, match="`fit`"):
                slot.numpy()

    strategy = HierarchicalStrategy(shard_optimizer=True)
    executor = strategy.extended.group._executor
    sent = []
    to_owners = executor.to_owners
    executor.to_owners = lambda *args: sent.append(args) or to_owners(*args)
    with strategy.scope():
        weights = keras.callbacks.ModelCheckpoint("model.weights.h5", save_weights_only=True)
        actual = train("Adam", [keras.callbacks.ModelCheckpoint("model.keras"), weights, Reader()])
        assert bool(sent) == (keras.__version__ >= "3")  # else each rank gets all reduced gradients
        OPTIMIZERS["DGC"] = lambda: DGC(0.1)
        with refused(IncompatibleFeaturesError, sharding=True, dgc="DGC"):
            train("DGC")
    saved = keras.saving.load_model(pathlib.Path("model.keras"))
    for mine, theirs in zip(
        [*saved.get_weights(), *(unwrap(v).numpy() for v in saved.optimizer.variables)],
        actual,
        strict=True,
    ):
        np.testing.assert_array_equal(mine, theirs)


def check_callbacks_that_change_optimizer_state():
    x = np.random.default_rng(0).normal(size=(48, 12)).astype("float32")
    x[24:30], weights = np.nan, []
    for is_sharded in (False, True):
        keras.utils.set_random_seed(1)
        with HierarchicalStrategy(shard_optimizer=is_sharded).scope():
            model = keras.Sequential(
                [keras.Input((12,)), keras.layers.Dense(12, "tanh"), keras.layers.Dense(12)]
            )
            model.compile(keras.optimizers.Adam(0.01), "mse")
        callbacks = [RollbackOnDivergence(every_steps=1), OptimizerRestart(epochs=[1])]
        history = model.fit(
            x,
            np.nan_to_num(x),
            batch_size=12,
            epochs=2,
            shuffle=False,
            verbose=0,
            callbacks=callbacks,
        ).history
        assert history["rollbacks"] == [1, 2]
        weights.append(model.get_weights())
    for mine, theirs in zip(*weights, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-6)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_half_precision():
    keras.mixed_precision.set_global_policy("mixed_float16")
    weights = []
    for is_sharded in (False, True):
        with HierarchicalStrategy(shard_optimizer=is_sharded).scope():
            weights.append(train("Adam"))
    for mine, theirs in zip(*weights, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-6)


def test_invalid_options_are_refused():
    with refused(InvalidArgumentError, shard_optimizer="racks"):
        HierarchicalStrategy(shard_optimizer="racks")


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_training_resumes_from_a_checkpoint_on_any_number_of_ranks():
    """Two processes have saved in the middle of an epoch; both resume, or one of them alone."""
    strategy = HierarchicalStrategy(shard_optimizer=True)
    makes = {
        "Adam": OPTIMIZERS["Adam"],
        "KFAC": lambda: KFAC(0.1, factor_update_steps=2, inverse_update_steps=3),
    }
    for name, optimizer in makes.items():
        settings = {"optimizer": optimizer, "data": shuffled, "settings": {"every_steps": 2}}
        copy = snapshot(f"{name} whole", f"{name} parts", after_steps=4 + 3)
        uninterrupted, _ = run(f"{name} whole", 3, copy, strategy=strategy, **settings)
        if strategy.is_chief:
            shutil.copytree(f"{name} parts", f"{name} alone")
            alone, _ = run(
                f"{name} alone", 3, strategy=HierarchicalStrategy(communicator="local"), **settings
            )
            for mine, theirs in zip(alone.get_weights(), uninterrupted.get_weights(), strict=True):
                np.testing.assert_allclose(mine, theirs, atol=1e-5, err_msg=name)
        strategy.extended.group.barrier(lambda: "resume together")
        together, _ = run(f"{name} parts", 3, strategy=strategy, **settings)
        assert_same_weights(together, uninterrupted)


ELEMENTWISE = {
    "Adam": lambda: keras.optimizers.AdamW(0.01, weight_decay=0.1, use_ema=True),
    "LARS": lambda: LARS(0.1),  # which needs the norms of full matrices
}


def train_large(optimizer, is_looked_up, callbacks=()):
    """A model of which one layer is larger than all others together, looked up or multiplied."""
    keras.utils.set_random_seed(1)
    generator = np.random.default_rng(0)
    first = keras.layers.Embedding(41, 6) if is_looked_up else keras.layers.Dense(50, "tanh")
    # Each token once per batch: Keras's optimizers treat each occurrence as a separate gradient.
    tokens = np.concatenate([generator.permutation(41)[:36].reshape(12, 3) for _ in range(4)])
    x = tokens if is_looked_up else generator.normal(size=(48, 41)).astype("float32")
    model = keras.Sequential(
        [keras.Input(x.shape[1:]), first, keras.layers.Flatten(), keras.layers.Dense(2)]
    )
    model.compile(ELEMENTWISE[optimizer](), "mse")
    for _ in range(2):
        model.fit(
            x,
            generator.normal(size=(48, 2)),
            batch_size=12,
            shuffle=False,
            verbose=0,
            callbacks=list(callbacks),
        )
    return [*model.get_weights(), *optimizer_state(model.optimizer)]


def check_large(strategy, optimizer, *, is_looked_up):
    """Compares with one process, and returns this rank's share of the optimizer state."""
    slots = Slots()
    reference = tfdist_reference if optimizer == "LARS" else plain_reference
    expected = reference(
        ("large", optimizer, is_looked_up), lambda: train_large(optimizer, is_looked_up)
    )
    with strategy.scope():
        actual = train_large(optimizer, is_looked_up, [slots])
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5, err_msg=f"{optimizer}, {is_looked_up=}")
    return slots.share


@pytest.mark.slow(except_for=["mpi-2x2"])
@on_ranks(Layout(2, 2, "mpi"), Layout(3, 1, "tensorflow"), Layout(2, 1, "horovod"))
def test_a_large_variable_is_split_by_rows():
    strategy = HierarchicalStrategy(shard_optimizer=True)
    check_large(strategy, "Adam", is_looked_up=True)
    # It has two numbers for each weight.
    assert check_large(strategy, "Adam", is_looked_up=False) <= 1.25 * 2 / strategy.size
    check_large(HierarchicalStrategy(shard_optimizer=True), "LARS", is_looked_up=True)


@pytest.mark.slow
@on_ranks(Layout(4, 1, "mpi"))
def test_sharding_within_hosts():
    with pytest.MonkeyPatch.context() as monkeypatch:
        place_ranks(monkeypatch, per_host=2)
        strategy = HierarchicalStrategy(shard_optimizer="hosts")
    assert check_large(strategy, "Adam", is_looked_up=False) <= 1.25 * 2 / 2


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_gradient_accumulation():
    shards.MIN_TABLE_BYTES, strategy = 0, HierarchicalStrategy(shard_optimizer=True)
    for optimizer in ACCUMULATING:
        with strategy.scope():
            if optimizer == "scaled":
                train_accumulating(
                    optimizer,
                    [CheckpointAndResume(optimizer)],
                    epochs=1,
                    jit_compile=keras.__version__ >= "3",
                )
            model = train_accumulating(optimizer, [CheckpointAndResume(optimizer)])
        assert_trained_as_in_one_process(model, optimizer)

"""Programs that train with `tf_keras`, programs that only have it installed, and a Keras that
tfdist cannot distribute.

A process chooses its Keras once, so this module imports neither Keras nor the parts of tfdist that
need it.
"""

import importlib.metadata
import os
import sys
from unittest import mock

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.compat.tf_keras_steps import check_steps
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks, run_on_ranks
from tests.support.preloaded import LEGACY_KERAS
from tests.support.references import plain_reference, tfdist_reference
from tfdist._compat.versions import name_stack
from tfdist.errors import InvalidArgumentError, LaunchError

# In batches of 8, the last one has 3 samples: the replicas' shares differ.
X = np.random.default_rng(0).normal(size=(19, 4)).astype("float32")
Y = X[:, :1] * X[:, 1:2]
# A strategy imports these if its options ask for them, and so before the program has a model.
CHOSEN_BY_OPTIONS = (
    "comm.reducers.elastic",
    "comm.reducers.subgroup",
    "comm.reducers.to_owner",
    "elastic.control_plane",
    "elastic.recovery",
    "pipeline.stage_ranks",
    "sharding.optimizer_sharding",
    "sharding.redundant",
    "sharding.weights.stages",
    "sharding.weights.weight_sharding",
    "strategy.elastic_backend",
    "sync.policies.registry",
    "sync.policies.stage_state",
)


@pytest.fixture(autouse=True)
def skip_other_stacks():
    versions = {"tensorflow": tf.__version__, "keras": importlib.metadata.version("keras")}
    if name_stack(versions) != "current":
        pytest.skip("tf_keras is tested beside the supported versions of Keras 3")


def with_custom_step(keras):
    class Model(keras.Model):
        def train_step(self, data):
            with tf.GradientTape() as tape:
                error = tf.reduce_mean(tf.abs(self(data[0]) - data[1]))
            self.optimizer.apply_gradients(
                zip(
                    tape.gradient(error, self.trainable_weights),
                    self.trainable_weights,
                    strict=True,
                )
            )
            return {}

    return Model


def build(keras, cls=None):
    inputs = outputs = keras.Input((4,))
    for units in (3, 1):
        outputs = keras.layers.Dense(
            units, "tanh", kernel_initializer=keras.initializers.GlorotUniform(units)
        )(outputs)
    return (cls or keras.Model)(inputs, outputs)


def fit(model, optimizer, *callbacks):
    model.compile(optimizer, "mse", metrics=["mae"])
    history = model.fit(
        X, Y, batch_size=8, epochs=2, shuffle=False, verbose=0, callbacks=list(callbacks)
    ).history
    return [*model.get_weights(), *history.values()]


def assert_as_one_process(train, reference):
    results = train()
    tf.distribute.experimental_set_strategy(None)
    expected = reference((__name__, train.__qualname__), train)
    for ours, plain in zip(results, expected, strict=True):
        np.testing.assert_allclose(ours, plain, rtol=0, atol=1e-5)


def assert_refused(strategy, keras):
    remedy = f"TFDIST_KERAS={keras.__name__} "
    with strategy.scope():
        model = build(keras)
        optimizer = keras.optimizers.SGD()
        with pytest.raises(
            LaunchError, match=f"{remedy}.*package='{keras.__name__}', method='fit'"
        ):
            fit(model, optimizer)
    with pytest.raises(LaunchError, match=f"{remedy}.*package='{keras.__name__}', optimizer='SGD'"):
        strategy.run(lambda: optimizer.apply_gradients([(tf.ones(1), model.trainable_weights[-1])]))


def tf_keras_program():
    import keras
    import tf_keras

    from tfdist._compat.keras_version import choice

    # An early choice fails with a traceback that names the line which needed Keras.
    with mock.patch.object(
        choice,
        "resolve",
        side_effect=AssertionError("Keras was chosen before the program used one"),
    ):
        strategy = tfdist.distribute()
        for name in CHOSEN_BY_OPTIONS:
            importlib.import_module(f"tfdist.{name}")
        next(
            iter(
                strategy.experimental_distribute_dataset(
                    tfdist.data.rampable(tf.data.Dataset.range(8), 4)
                )
            )
        )

    def train():
        model = build(tf.keras)
        results = [
            *fit(model, tf.keras.optimizers.Adam(0.01, clipnorm=0.1)),
            model.predict(X, batch_size=8, verbose=0),
        ]
        results += fit(
            build(tf.keras, with_custom_step(tf.keras)), tf.keras.optimizers.legacy.SGD(0.1)
        )
        return results

    def train_with_lars():
        optimizer = tfdist.optimizers.LARS(1.0)
        decay = tfdist.callbacks.CosineAnnealing(T_0=2)
        assert isinstance(optimizer, tf_keras.optimizers.Optimizer)
        assert isinstance(decay, tf_keras.callbacks.Callback)
        return fit(build(tf.keras), optimizer, decay)

    assert_as_one_process(train, plain_reference)
    tf.distribute.experimental_set_strategy(strategy)
    assert_as_one_process(train_with_lars, tfdist_reference)
    assert_refused(strategy, keras)


@pytest.mark.essential
def test_tf_keras_trains_as_one_process():
    run_on_ranks(tf_keras_program, Layout(2, 2, "mpi"), 240, LEGACY_KERAS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout", [Layout(2, 1, "mpi"), Layout(2, 2, "mpi"), Layout(3, 1, "tensorflow")], ids=str
)
def test_tf_keras_steps_with_xla_and_sharded_weights(layout):
    run_on_ranks(check_steps, layout, 240, LEGACY_KERAS)


def keras_3_program():
    strategy = tfdist.distribute()
    tf.keras.layers.Rescaling(2.0)(X)
    import keras
    import tf_keras

    assert_as_one_process(
        lambda: fit(
            build(keras), tfdist.optimizers.LARS(1.0), tfdist.callbacks.CosineAnnealing(T_0=2)
        ),
        tfdist_reference,
    )
    assert_refused(strategy, tf_keras)


@pytest.mark.slow
def test_keras_3_trains_as_one_process_though_the_legacy_variable_is_set():
    run_on_ranks(keras_3_program, Layout(2, 1, "mpi"), 240, LEGACY_KERAS)


def choices():
    assert "keras" not in sys.modules
    import tensorflow.keras.layers  # noqa: F401

    from tfdist._compat.keras_package import KerasChoice

    assert KerasChoice().resolve().__name__ == "tf_keras"  # the program has used no other
    import keras
    import tf_keras

    constructor = keras.layers.Layer.__init__
    assert KerasChoice().resolve() is keras
    for create, expected in (
        (keras.layers.ReLU, keras),
        (keras.optimizers.SGD, keras),
        (keras.metrics.Mean, keras),
        (keras.losses.Huber, keras),
        (tf_keras.Sequential, tf_keras),
        (tf_keras.optimizers.SGD, tf_keras),
        (tf_keras.optimizers.legacy.SGD, tf_keras),
    ):
        choice = KerasChoice()
        patch = mock.Mock()
        choice.when_chosen(patch)
        assert not patch.called
        create()
        assert (choice.chosen, patch.call_count) == (expected, 1)
    assert keras.layers.Layer.__init__ is constructor

    with mock.patch.dict(sys.modules, tf_keras=None):  # as if it were not installed
        assert KerasChoice().chosen is keras
    with mock.patch.object(keras.backend, "backend", return_value="jax"):
        assert KerasChoice().chosen is tf_keras
    with mock.patch.dict(os.environ, TF_USE_LEGACY_KERAS="0"):  # `import tf_keras` is enough
        choice = KerasChoice()
        tf_keras.Sequential()
        assert choice.chosen is tf_keras
    for package in (keras, tf_keras):
        with mock.patch.dict(os.environ, TFDIST_KERAS=package.__name__):
            assert KerasChoice().chosen is package
    with (
        mock.patch.dict(os.environ, TFDIST_KERAS="2"),
        refused(InvalidArgumentError, TFDIST_KERAS="2"),
    ):
        KerasChoice()


@pytest.mark.slow
def test_what_chooses_the_package():
    run_on_ranks(choices, Layout(), 240, LEGACY_KERAS)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_tf_keras_imported_after_the_choice_is_refused():
    strategy = tfdist.HierarchicalStrategy()
    import tf_keras

    assert_refused(strategy, tf_keras)


def test_another_backend_is_refused_by_name():
    with (
        mock.patch("keras.backend.backend", return_value="jax"),
        refused(LaunchError, backend="jax"),
    ):
        tfdist.HierarchicalStrategy()

"""What layers of all kinds do in a pipeline."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.pipeline_model import assert_close, compiled, fit, fit_plain
from tests.support.references import plain_reference, tfdist_reference
from tests.support.training import dense, some_data
from tfdist import HierarchicalStrategy, mixed_precision
from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.optimizers.capabilities import scales_loss
from tfdist._compat.updates import loss_scale
from tfdist.cli.sources.layers import measure_layers
from tfdist.errors import IncompatibleFeaturesError, UnsupportedError
from tfdist.optimizers import GlobalClip, GradientAccumulation
from tfdist.pipeline import PipelineModel
from tfdist.pipeline.stages import Stages

L = keras.layers


def of_all_kinds():
    """Words and numbers go in; each stage has a layer that is not a plain matrix."""
    tokens = keras.Input((5,), dtype="int32", name="words")
    numbers = keras.Input((5, 3), name="numbers")
    start = keras.initializers.RandomNormal(0, 0.3, seed=1)
    x = L.Embedding(7, 3, embeddings_initializer=start)(tokens)
    x = L.Concatenate()([x, numbers])
    x = L.LSTM(6, kernel_initializer=start, recurrent_initializer="identity")(x)
    x = L.BatchNormalization()(dense(6, 2)(x))
    return keras.Model(
        [tokens, numbers], [dense(1, 3, name="first")(x), dense(2, 4, name="second")(x)]
    )


def words_and_numbers(samples=24):
    rng = np.random.default_rng(3)
    x = {
        "words": rng.integers(0, 7, (samples, 5)).astype("int32"),
        "numbers": rng.normal(size=(samples, 5, 3)).astype("float32"),
    }
    return x, [rng.normal(size=(samples, n)).astype("float32") for n in (1, 2)]


@pytest.mark.slow
@on_ranks(Layout(1, 3))
def test_embeddings_recurrence_several_inputs_and_outputs():
    """Batch normalisation with one micro-batch is the plain one."""
    x, (first, second) = words_and_numbers()

    def trained(model):
        model.compile(
            keras.optimizers.SGD(0.1, momentum=0.9),
            {"first": "mse", "second": "mae"},
            metrics={"second": "mse"},
        )
        history = model.fit(
            x, {"first": first, "second": second}, batch_size=8, epochs=2, shuffle=False, verbose=0
        ).history
        return history["loss"], getattr(model, "model", model).get_weights()

    def train_plain():
        plain = of_all_kinds()
        return *trained(plain), plain.predict(x, verbose=0)

    losses, weights, predictions = plain_reference("layers of all kinds", train_plain)
    for recompute in (False, True):
        model = PipelineModel(of_all_kinds(), 3, "gpipe", 1, "parameters", recompute=recompute)
        mine = trained(model)
        np.testing.assert_allclose(mine[0], losses, rtol=1e-4)
        assert_close(mine[1], weights)
    assert_close(model.predict(x, verbose=0), predictions, 1e-4)


class Gated(L.Layer):
    """A gated linear unit, whose gradient needs only one output of the split."""

    def call(self, x):
        values, gates = tf.split(x, 2, axis=-1)
        return values * tf.sigmoid(-gates)


@pytest.mark.slow
@pytest.mark.parametrize("recompute", [False, True])
def test_operations_of_which_only_some_outputs_are_saved(recompute):
    def network():
        initializers = {
            "kernel_initializer": keras.initializers.RandomNormal(0, 0.5, seed=1),
            "recurrent_initializer": "identity",
        }
        return keras.Sequential(
            [
                keras.Input((5, 3)),
                L.LSTM(4, return_sequences=True, **initializers),
                dense(4, 2),
                L.LSTM(4, return_sequences=True, **initializers),
                L.GRU(4, **initializers),
                Gated(),
                dense(1, 3),
            ]
        )

    def trained(model):
        x = np.random.default_rng(0).normal(size=(16, 5, 3)).astype("float32")
        model.compile(keras.optimizers.SGD(0.5), "mse")
        model.fit(x, x[:, -1, :1], batch_size=8, shuffle=False, verbose=0)
        return getattr(model, "model", model).get_weights()

    expected = plain_reference("partly saved outputs", lambda: trained(network()))
    model = PipelineModel(network(), ["CPU:0"] * 2, "gpipe", 2, [2, 4], recompute=recompute)
    assert_close(trained(model), expected)


def check_operations_that_are_no_layers():
    def residual():
        inputs = keras.Input((4,))
        first = dense(4, 1)(inputs)
        return keras.Model(inputs, dense(1, 3)((2 * first + dense(4, 2)(first))[:, :2]))

    def trained(model):
        x = np.random.default_rng(0).normal(size=(16, 4)).astype("float32")
        model.compile("sgd", "mse")
        model.fit(x, x[:, :1], batch_size=8, shuffle=False, verbose=0)
        return getattr(model, "model", model).get_weights()

    expected = plain_reference("operations that are no layers", lambda: trained(residual()))
    for balance in ("time", "parameters"):
        assert_close(trained(PipelineModel(residual(), 2, "gpipe", balance=balance)), expected)
    assert sum(measure_layers(residual()).layer_bytes) == 4 * residual().count_params()


def test_a_layer_that_is_unfrozen_in_the_plain_model_is_not_overlooked():
    base = dense(4, 1)
    base.trainable = False
    model = PipelineModel(
        keras.Sequential([keras.Input((4,)), base, dense(1, 2)]), 1, balance="parameters"
    )
    model.compile("sgd", "mse")
    base.trainable = True
    with refused(UnsupportedError, changed_model=...):
        model.compile("sgd", "mse")
    assert len(PipelineModel(model.unpipelined(), 1, balance="parameters").trainable_weights) == 4


@pytest.mark.slow
@on_ranks(Layout(1, 3))
def test_every_weight_is_given_to_a_pass():
    """Passes with weights that are 0 do not see what the variables hold."""
    model = PipelineModel(of_all_kinds(), 3, "stash", balance="parameters")
    model.compile("sgd", "mse")
    x, _ = words_and_numbers(4)
    stages = Stages(model)

    @tf.function
    def outputs():
        minibatch = stages.enter((x, None, None), 1.0)
        for k in range(3):
            minibatch, _ = stages.forward(
                k, minibatch, [tf.zeros_like(weight) for weight in stages.read(k)]
            )
        return [minibatch["tensors"][i] for i in model._hidden.cut.outputs]

    assert all(not output.numpy().any() for output in outputs())


def with_dropout():
    return keras.Sequential(
        [
            keras.Input((50,)),
            L.Dropout(0.5, seed=1),
            L.Dense(50, use_bias=False, kernel_initializer="identity"),
        ]
    )


def check_dropout_has_one_mask_in_both_passes():
    """The gradient of a sum of outputs with respect to the diagonal of an identity is what the mask
    left of the inputs.
    """
    x = np.ones((1, 50), "float32")
    for recompute in (False, True):
        one_stage = with_dropout()
        model = PipelineModel(one_stage, 1, "stash", balance="parameters", recompute=recompute)
        model.compile("sgd", "mse")
        stages = Stages(model)

        @tf.function
        def step():
            minibatch, saved = stages.forward(0, stages.enter((x, None, None), 1.0), stages.read(0))
            output = minibatch["tensors"][model._hidden.cut.outputs[0]]
            back = {
                "tensors": {model._hidden.cut.outputs[0]: tf.ones_like(output)},
                "share": tf.ones([]),
                "scale": tf.ones([]),
            }
            return (
                output,
                stages.backward(0, back, saved, stages.read(0))[1][0],
                sum(map(tf.size, saved)),
            )

        masks = []
        for _ in range(3):
            output, gradient, _ = step()
            np.testing.assert_allclose(np.diag(gradient.numpy()), output.numpy()[0], atol=1e-6)
            masks.append(output.numpy())
        assert (masks[0] != masks[1]).any()
        assert 0 < np.count_nonzero(masks[0]) < 50


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_recomputing_saves_fewer_activations_and_changes_nothing():
    def wide():
        return keras.Sequential(
            [
                keras.Input((6,)),
                *(dense(40, seed, activation="tanh") for seed in range(5)),
                dense(1, 9),
            ]
        )

    weights = []
    sizes = []
    for recompute in (False, True):
        model = compiled(PipelineModel(wide(), 2, "stash", 2, [3, 3], recompute=recompute))
        fit(model, some_data(32), batch_size=8)
        weights.append(model.model.get_weights())
        sizes.append(sum(np.prod(shape) for shape in activation_shapes(model)))
    assert_close(*weights)
    assert sizes[1] < sizes[0] / 2


def activation_shapes(model):
    """Of what the forward passes of two stages save for a batch of 8 samples.

    The schedule has no part in it.
    """
    stages = Stages(model)

    @tf.function
    def step():
        minibatch, first = stages.forward(
            0, stages.enter((*some_data(8), None), 1.0), stages.read(0)
        )
        _, second = stages.forward(1, minibatch, stages.read(1))
        return [*first, *second]

    return [tuple(tensor.shape) for tensor in step()]


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_half_precision():
    def build_plain():
        keras.mixed_precision.set_global_policy("mixed_float16")
        return compiled(mixed())

    data = some_data(48)
    plain = fit_plain("float16 layers", build_plain, data, batch_size=8, epochs=4)
    expected = plain.history["loss"]
    mixed_precision.set_global_policy("mixed_float16")
    try:
        for schedule in ("spectrain", "gpipe", "1f1b"):
            model = compiled(PipelineModel(mixed(), 2, schedule, 2, [2, 2]))
            assert scales_loss(model.optimizer)
            losses = fit(model, data, batch_size=8, epochs=4)["loss"]
            assert type(model.optimizer) is mixed_precision.LossScaleOptimizer
            assert losses[-1] < losses[0] / 2
            if schedule == "gpipe":
                np.testing.assert_allclose(losses, expected, rtol=0.02)
            assert all(weight.dtype == np.float32 for weight in model.model.get_weights())
        # Weights are not saved, nor their float16 copies.
        assert (6, 6) not in activation_shapes(model)
    finally:
        mixed_precision.set_global_policy("float32")


def mixed():
    return keras.Sequential(
        [
            keras.Input((6,)),
            *(dense(6, s, activation="tanh") for s in range(3)),
            dense(1, 9, dtype="float32"),
        ]
    )


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_an_overflow_of_half_precision_skips_the_step():
    x, y = some_data(16)
    y = y.copy()
    y[8:12] = 1e38
    mixed_precision.set_global_policy("mixed_float16")
    try:
        for schedule in ("spectrain", "stash", "gpipe"):
            model = compiled(
                PipelineModel(mixed(), 2, schedule, 2, [2, 2]),
                keras.optimizers.SGD(0.01, momentum=0.9),
            )
            scale = float(loss_scale(model.optimizer))
            fit(model, (x, y), epochs=1)
            assert all(np.isfinite(weight).all() for weight in model.model.get_weights()), schedule
            assert float(loss_scale(model.optimizer)) < scale
    finally:
        mixed_precision.set_global_policy("float32")


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_wrappers_clipping_and_sample_weights():
    data = some_data(32)
    weights = np.linspace(0, 2, 32, dtype="float32")

    def small():
        return keras.Sequential([keras.Input((6,)), dense(6, 0, activation="tanh"), dense(1, 9)])

    def trained(model, create_optimizer):
        fit(compiled(model, create_optimizer()), data, sample_weight=weights, batch_size=8)
        return getattr(model, "model", model).get_weights()

    def check(name, reference, create_optimizer):
        expected = reference(("weighted stages", name), lambda: trained(small(), create_optimizer))
        model = PipelineModel(small(), 2, "gpipe", 2, [1, 1])
        assert_close(trained(model, create_optimizer), expected)

    check(
        "GlobalClip",
        tfdist_reference,
        lambda: GlobalClip(keras.optimizers.SGD(0.1, momentum=0.9), global_clipnorm=0.1),
    )
    check(
        "GradientAccumulation",
        tfdist_reference,
        lambda: GradientAccumulation(keras.optimizers.SGD(0.1, momentum=0.9), 2),
    )
    check("clipped", plain_reference, lambda: keras.optimizers.SGD(0.1, global_clipnorm=0.1))
    if KERAS_3:
        check(
            "accumulated",
            plain_reference,
            lambda: keras.optimizers.SGD(0.1, gradient_accumulation_steps=2),
        )

    for clipped in (
        GlobalClip(keras.optimizers.SGD(0.1), global_clipnorm=0.1),
        keras.optimizers.SGD(0.1, global_clipnorm=0.1),
    ):
        with refused(IncompatibleFeaturesError, async_pipeline="stash", global_clipping=...):
            fit(compiled(PipelineModel(small(), 2, "stash", balance=[1, 1]), clipped), data)
    plain = fit_plain(
        "clipnorm",
        lambda: compiled(small(), keras.optimizers.SGD(0.1, clipnorm=0.1)),
        data,
        sample_weight=weights,
    )
    model = compiled(PipelineModel(small(), 1, "stash"), keras.optimizers.SGD(0.1, clipnorm=0.1))
    fit(model, data, sample_weight=weights)
    assert_close(model.model.get_weights(), plain.get_weights())


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_a_loss_scale_that_changes_with_minibatches_in_flight():
    """It doubles at every step: gradients are divided by what their loss was multiplied by."""
    data = some_data(48)

    def trained(optimizer):
        model = compiled(PipelineModel(mixed(), 2, "stash", balance=[2, 2]), optimizer)
        fit(model, data)
        return model.model.get_weights()

    scaled = mixed_precision.LossScaleOptimizer(
        keras.optimizers.SGD(0.05), initial_scale=2.0, dynamic_growth_steps=1
    )
    assert_close(trained(scaled), trained(keras.optimizers.SGD(0.05)))


@keras.saving.register_keras_serializable(package="tests")
class Elsewhere(L.Layer):
    """Keeps its weight in a list."""

    def build(self, shape):
        self.factors = [self.add_weight(shape=(shape[-1],), initializer="ones", name="hidden")]
        super().build(shape)

    def call(self, inputs):
        return inputs * self.factors[0]


def check_a_layer_that_reads_a_weight_by_itself():
    """Keras 3 gives it others all the same; Keras 2 cannot."""
    model = compiled(
        PipelineModel(
            keras.Sequential([keras.Input((6,)), Elsewhere(), dense(1, 1)]),
            2,
            "stash",
            balance=[1, 1],
        )
    )
    if KERAS_3:
        fit(model, some_data())
        return
    with refused(UnsupportedError, read_by=...) as caught:
        fit(model, some_data())
    assert "hidden" in caught.value.received["weight"]


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_operations_dropout_and_layers_that_read_weights():
    check_operations_that_are_no_layers()
    check_dropout_has_one_mask_in_both_passes()
    check_a_layer_that_reads_a_weight_by_itself()


def fit_embedding(optimizer):
    table = L.Embedding(3, 2, name="table")
    plain = keras.Sequential([keras.Input((2,), dtype="int32"), table, dense(3, 1)])
    model = PipelineModel(plain, ["CPU:0", "CPU:0"], "gpipe", 1, [1, 1])
    model.compile(optimizer, "mse")
    model.fit(np.ones((2, 2), "int32"), np.ones((2, 2, 3), "float32"), verbose=0)
    return int(model.optimizer.iterations.numpy())


@pytest.mark.slow
@on_ranks(Layout(1, 1))
def test_embeddings_are_refused_where_dense_gradients_would_change_the_result():
    assert fit_embedding(keras.optimizers.SGD()) == 1
    with pytest.raises(UnsupportedError, match="repeated index of .*table.*loss_reduction"):
        fit_embedding(keras.optimizers.SGD(clipnorm=1.0))
    with HierarchicalStrategy(pipelined=True, loss_reduction="mean").scope():
        assert fit_embedding(keras.optimizers.SGD(clipnorm=1.0)) == 1

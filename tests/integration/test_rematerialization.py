"""A model trains under `keras.RematScope` as it does without."""

import contextlib

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.versions import keras_3_before
from tfdist.errors import UnsupportedError

pytestmark = pytest.mark.skipif(not hasattr(keras, "RematScope"), reason="it needs Keras 3.9")
TOKENS = np.random.default_rng(0).integers(0, 5, (7, 3))
TARGETS = np.random.default_rng(1).normal(size=(7, 3, 4)).astype("float32")


class Block(keras.layers.Layer):
    """Takes keywords of several kinds, and leaves `training` and the mask to its sublayers."""

    def __init__(self, **kwargs):
        super().__init__(**kwargs)
        self.supports_masking = True
        self.dense = keras.layers.Dense(4, "tanh")
        self.norm = keras.layers.BatchNormalization(momentum=0.5)
        self.dropout = keras.layers.Dropout(0.5, seed=3)

    def build(self, x_shape):
        self.gain = self.add_weight(shape=(4,), initializer="ones")
        for layer in (self.dense, self.norm, self.dropout):
            layer.build(x_shape)

    def call(self, x, skip, is_large, scale=None):
        y = self.dropout(self.norm(self.dense(x))) * self.gain
        return {"sum": keras.ops.where(is_large, y * scale, y) + skip, "unused": y}


def build(mode=None):
    keras.utils.set_random_seed(0)
    scope = keras.RematScope(mode, layer_names=["block"]) if mode else contextlib.nullcontext()
    with scope:
        tokens = keras.Input((3,), dtype="int32")
        x = keras.layers.Embedding(5, 4, mask_zero=True)(tokens)
        skip = keras.layers.Dense(4)(x)
        y = Block(name="block")(x, skip=skip, is_large=keras.ops.greater(x, 0), scale=2.0)
        return keras.Model(tokens, y["sum"])


def train(mode=None, **options):
    model = build(mode)
    model.compile(keras.optimizers.SGD(0.1), "mse", **options)
    model.fit(TOKENS, TARGETS, batch_size=4, epochs=2, shuffle=False, verbose=0)
    return model.get_weights()


def gradients(model):
    with tf.GradientTape() as tape:
        loss = tf.reduce_sum(tf.cast(model(TOKENS, training=True), tf.float32) ** 2)
    return [tf.convert_to_tensor(part) for part in tape.gradient(loss, model.trainable_weights)]


def assert_close(ours, expected):
    for actual, wanted in zip(ours, expected, strict=True):
        np.testing.assert_allclose(actual, wanted, rtol=1e-5, atol=1e-5)


@pytest.fixture
def strategy():
    strategy = tfdist.HierarchicalStrategy(["CPU:0"])
    with strategy.scope():
        yield strategy


@pytest.mark.parametrize("policy", ["float32", "mixed_float16"])
@pytest.mark.parametrize("mode", ["list_of_layers", "full"])
def test_gradients_and_state_are_those_without_it(mode, policy, strategy):
    keras.mixed_precision.set_global_policy(policy)
    try:
        model, plain = build(mode), build()
    finally:
        keras.mixed_precision.set_global_policy("float32")
    tolerance = 1e-5 if policy == "float32" else 2e-2
    for ours, expected in zip(gradients(model), gradients(plain), strict=True):
        np.testing.assert_allclose(ours, expected, rtol=tolerance, atol=tolerance)
    assert_close(model.variables, plain.variables)


@pytest.mark.parametrize("mode", ["activations", "full"])
@pytest.mark.parametrize("activation", ["softmax", "sigmoid"])
def test_a_crossentropy_still_uses_the_logits(activation, mode, strategy):
    """From probabilities it would be clipped, and a confident mistake would have no gradient."""
    is_softmax = activation == "softmax"
    loss = keras.losses.categorical_crossentropy if is_softmax else keras.losses.binary_crossentropy

    def differentiate(mode, wrap):
        with keras.RematScope(mode):
            inputs = keras.Input((1,))
            kernel = keras.initializers.Constant([[30.0, -30.0]])
            outputs = keras.layers.Dense(2, activation, kernel_initializer=kernel)(inputs)
            model = keras.Model(inputs, keras.layers.Dropout(0.0)(outputs))

        def step():
            with tf.GradientTape() as tape:
                value = loss(tf.constant([[0.0, 1.0]]), model(tf.ones((1, 1))))
            return [value, *tape.gradient(value, model.trainable_weights)]

        return wrap(step)()

    expected = differentiate(None, lambda step: step)
    assert_close(differentiate(mode, lambda step: step), expected)
    assert_close(differentiate(mode, lambda step: tf.function(step, autograph=False)), expected)


def test_a_stateless_call_has_the_gradients_of_its_arguments(strategy):
    def differentiate(model):
        values = [tf.constant(variable.numpy() + 1) for variable in model.trainable_variables]
        with tf.GradientTape() as tape:
            tape.watch(values)
            outputs, _ = model.stateless_call(values, model.non_trainable_variables, TOKENS)
        return map(tf.convert_to_tensor, tape.gradient(outputs, values))

    assert_close(differentiate(build("list_of_layers")), differentiate(build()))


def test_a_graph_computes_the_block_twice(strategy):
    def count(mode):
        model = build(mode)
        graph = tf.function(lambda: gradients(model), autograph=False).get_concrete_function().graph
        return sum(op.type == "Tanh" for op in graph.get_operations())

    assert (count(None), count("list_of_layers")) == (1, 2)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_sharded_ranks_train_as_one_process_does_without_it():
    tfdist.distribute(
        shard_weights=True, fusion_bytes=0, sync_batch_norm=True, global_randomness=True
    )
    assert_close(train("list_of_layers"), plain_reference("without remat", train))


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_replicas_with_their_own_seeds_and_statistics_train_as_without_it():
    tfdist.distribute()
    assert_close(train("full"), train())
    tfdist.distribute(partition_steps=False)
    assert_close(train("list_of_layers"), train())


def classify(mode=None):
    keras.utils.set_random_seed(0)
    with keras.RematScope(mode):
        layers = [keras.layers.Dense(4, "sigmoid"), keras.layers.Dense(5, "softmax")]
        model = keras.Sequential([keras.Input((4,)), *layers])
    model.set_weights([50 * weight for weight in model.get_weights()])  # confident mistakes
    model.compile(keras.optimizers.SGD(0.1), "sparse_categorical_crossentropy")
    model.fit(TARGETS[:, 0], TOKENS[:, 0], batch_size=4, shuffle=False, verbose=0)
    return model.get_weights()


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_a_classifier_trains_on_its_logits():
    tfdist.distribute()
    assert_close(classify("full"), plain_reference("classifier without remat", classify))


class Noisy(keras.layers.Layer):
    def call(self, x):
        return x * tf.random.normal(tf.shape(x))


@pytest.mark.parametrize(
    "create",
    [
        Noisy,
        lambda: keras.layers.ActivityRegularization(l2=1.0),
        lambda: keras.layers.SpectralNormalization(keras.layers.Dense(2)),
    ],
    ids=["tf.random", "loss", "trainable weight"],
)
def test_what_cannot_be_recomputed_is_refused(create, strategy):
    layer = create()
    layer(tf.ones((2, 2)))

    def block(x):
        return layer(x, training=True)

    @tf.function(autograph=False)
    def differentiate(x):
        with tf.GradientTape() as tape:
            tape.watch(x)
            y = keras.remat(block)(x)
        return tape.gradient(y, x)

    with refused(UnsupportedError, rematerialized="block"):
        differentiate(tf.ones((2, 2)))


class Scaled(keras.layers.Layer):
    def __init__(self, counts):
        super().__init__(name="scaled")
        self.counts = counts
        self.scales = [tf.Variable(1.0, trainable=False)]

    def call(self, x):
        if self.counts:
            self.scales[0].assign_add(1.0)
        return x * self.scales[0]


@on_ranks(Layout(1, 1), Layout(1, 2))
def test_a_plain_variable_may_be_read_but_not_assigned():
    tfdist.distribute()

    def fit(counts):
        with keras.RematScope("full"):
            model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4), Scaled(counts)])
        model.compile("sgd", "mse")
        model.fit(TARGETS[:, 0], TARGETS[:, 1], verbose=0)

    fit(counts=False)
    with refused(UnsupportedError, rematerialized="scaled"):
        fit(counts=True)


@pytest.mark.slow
def test_keras_needs_the_patch_in_exactly_the_patched_versions():
    def fails():
        double = keras.remat(lambda x, factor: x * factor)
        try:
            tf.function(lambda x: double(x, factor=2.0))(tf.ones([]))
        except ValueError:
            return True
        return False

    assert plain_reference("remat with keywords", fails) == keras_3_before("3.17")

"""A custom gradient stays usable for as long as anything can differentiate it."""

import gc

import pytest
import tensorflow as tf

import tfdist


@tf.custom_gradient
def tripling(x):
    return tf.identity(x), lambda upstream: 3 * upstream


def create_module():
    module = tf.Module()

    def call(x):
        return tf.cond(x > 0, lambda: tripling(x), lambda: x)

    module.branching = tf.function(call, [tf.TensorSpec([])], autograph=False)
    module.call = tf.function(tripling, [tf.TensorSpec([])], autograph=False)
    return module


def gradient_of(function):
    for _ in range(3):
        gc.collect()
    x = tf.constant(1.0)
    with tf.GradientTape() as tape:
        tape.watch(x)
        y = function(x)
    return float(tape.gradient(y, x))


@pytest.fixture(autouse=True)
def strategy():
    with tfdist.HierarchicalStrategy(["CPU:0"]).scope():
        yield


@pytest.mark.slow
def test_a_concrete_function_outlives_its_source():
    assert gradient_of(create_module().branching.get_concrete_function()) == 3


@pytest.mark.slow
def test_a_saved_model_outlives_the_trace_that_has_loaded_it(tmp_path):
    module = create_module()
    del module.branching
    module.call.get_concrete_function()
    gc.collect()
    tf.saved_model.save(module, str(tmp_path))
    del module

    # A layer may load one while Keras traces it to infer shapes.
    loaded = []
    tf.function(lambda: loaded.append(tf.saved_model.load(str(tmp_path))), autograph=False)()
    assert gradient_of(loaded[0].call) == 3


@pytest.mark.slow
def test_a_gradient_function_keeps_the_autograph_setting_of_its_caller():
    """Keras 2 converts a layer that `tf.recompute_grad` calls only where AutoGraph is on."""
    statuses = []

    @tf.custom_gradient
    def noting(x):
        def gradient(upstream):
            statuses.append(tf.__internal__.autograph.control_status_ctx().status.name)
            return upstream

        return tf.identity(x), gradient

    @tf.function
    def differentiate(x):
        return tf.gradients(noting(x), x)

    differentiate(tf.constant(1.0))
    assert statuses == ["ENABLED"]

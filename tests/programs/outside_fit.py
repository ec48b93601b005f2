"""Programs that use tapes, optimizers and SavedModels outside of `fit`, written for plain Keras.

Each returns tensors and variables, which must have the same values after `tfdist.distribute()`.
"""

import functools
import tempfile

import keras
import numpy as np
import tensorflow as tf

from tests.support.references import plain_reference

KERAS_3 = hasattr(keras, "ops")
X = np.random.default_rng(0).normal(size=(8, 4)).astype("float32")
Y = X[:, :2] * 2 + 1
MODES = {
    "eager": lambda function: function,
    "graph": tf.function,
    "xla": functools.partial(tf.function, jit_compile=True),
}


def dense(units, **kwargs):
    initializer = keras.initializers.GlorotUniform(seed=units)
    return keras.layers.Dense(units, kernel_initializer=initializer, **kwargs)


def create_model(*layers):
    return keras.Sequential([keras.Input((4,)), dense(6, activation="tanh"), *layers, dense(2)])


def state_of(optimizer):
    variables = optimizer.variables
    return list(variables() if callable(variables) else variables)


def step_of(model, optimizer):
    def step(x=X, y=Y):
        with tf.GradientTape() as tape:
            loss = keras.losses.MeanSquaredError()(y, model(x, training=True))
        weights = model.trainable_weights
        optimizer.apply_gradients(zip(tape.gradient(loss, weights), weights, strict=True))
        return loss

    return step


def fit(model, **kwargs):
    model.fit(X, Y, batch_size=4, shuffle=False, verbose=0, **kwargs)


def after_each_batch(function):
    return keras.callbacks.LambdaCallback(on_batch_end=lambda batch, logs: function())


def stateful_layers(mode):
    layers = [keras.layers.BatchNormalization(), keras.layers.BatchNormalization(synchronized=True)]
    layers.insert(1, keras.layers.Activation("tanh"))
    if KERAS_3:  # Keras 2's dropout depends on the global seed.
        layers.append(keras.layers.Dropout(0.3, seed=1))
    model = create_model(*layers)
    optimizer = keras.optimizers.Adam(0.01, epsilon=0.01, weight_decay=0.1, global_clipnorm=1.0)
    metric = keras.metrics.Mean()
    train = step_of(model, optimizer)

    @MODES[mode]
    def step():
        metric.update_state(train())
        return metric.result()

    means = [step() for _ in range(3)]
    return [*means, metric.result(), *model.variables, *state_of(optimizer)]


def plain_variables(mode):
    table = tf.Variable(X)
    other = tf.Variable(X + 1)
    optimizer = keras.optimizers.Adam(0.1)

    @MODES[mode]
    def step():
        with tf.GradientTape() as tape:
            loss = tf.nn.compute_average_loss(tf.gather(table, [0, 2, 5]) ** 2)
        optimizer.apply_gradients([(tape.gradient(loss, table), table)])

    @MODES[mode]
    def shrink(variable):
        for _ in tf.range(2):
            variable.assign_sub(0.1 * variable)
        variable[0, 1].assign(3.0)
        variable.scatter_nd_add([[1, 1]], [2.0])

    step()
    tf.function(lambda: step())()
    shrink(table)
    shrink(other)
    return [table, other]


def optimizer_options(mode):
    sgd = functools.partial(keras.optimizers.SGD, 0.1, momentum=0.9)
    optimizers = [
        sgd(use_ema=True, ema_overwrite_frequency=2),
        keras.optimizers.Nadam(keras.optimizers.schedules.CosineDecay(0.01, 5)),
        keras.mixed_precision.LossScaleOptimizer(sgd(), initial_scale=2.0, dynamic_growth_steps=2),
    ]
    if KERAS_3:
        optimizers.append(sgd(gradient_accumulation_steps=2))
    else:
        optimizers.append(keras.optimizers.legacy.Adam(0.01))
        optimizers.append(keras.mixed_precision.LossScaleOptimizer(keras.optimizers.legacy.Adam()))
    return train_with(optimizers, mode)


def train_with(optimizers, mode):
    results = []
    for optimizer in optimizers:
        model = keras.Sequential([keras.Input((4,)), dense(2, bias_constraint="non_neg")])
        step = MODES[mode](step_of(model, optimizer))
        for _ in range(3):
            step()
        results += [*model.weights, *state_of(optimizer)]
    return results


def tapes(mode):
    model = create_model()
    features = keras.Model(model.inputs[0], [model.layers[0].output, model.layers[1].output])
    kernel = model.weights[0]

    @MODES[mode]
    def explain(x):
        with tf.GradientTape() as outer:
            with tf.GradientTape(persistent=True) as tape:
                tape.watch(x)
                hidden, scores = features(x)
            heatmap, saliency = tape.gradient(scores, [hidden, x])
            penalty = tf.reduce_sum(saliency**2)
        return [heatmap, saliency, outer.gradient(penalty, kernel)]

    with tf.GradientTape() as tape:
        scores = MODES[mode](lambda: model(X))()
    return [*explain(tf.constant(X)), tape.gradient(scores, kernel)]


def watched_variables():
    variable = tf.Variable([1.0, 2.0])
    with tf.GradientTape() as tape, tf.device(tf.config.list_logical_devices()[-1].name):
        loss = variable * variable
    gradient = tape.gradient(loss, variable)
    keras.optimizers.Adam(0.1).apply_gradients([(gradient, tape.watched_variables()[0])])
    return [gradient, variable]


def mixed_precision():
    model = create_model(dense(3, dtype=keras.mixed_precision.Policy("mixed_bfloat16")))
    before = model.get_weights()
    tf.function(step_of(model, keras.optimizers.SGD(0.1, momentum=0.9)))()
    return [np.any(new != old) for new, old in zip(model.get_weights(), before, strict=True)]


def exported_model():
    model = create_model(keras.layers.BatchNormalization())
    x = tf.constant(X)
    model(x, training=True)
    with tempfile.TemporaryDirectory() as folder:
        model.export(folder)
        loaded = tf.saved_model.load(folder)
        if KERAS_3:
            layer = keras.layers.TFSMLayer(folder)
        else:
            model.compile("sgd", "mse")
            model.save(f"{folder}/keras")
            layer = keras.models.load_model(f"{folder}/keras")
    results = [wrap(lambda: loaded.serve(x))() for wrap in MODES.values()]
    results += loaded.signatures["serving_default"](x).values()
    step_of(layer, keras.optimizers.SGD(0.1))(x)
    return [*results, layer(x), *layer.weights]


def stateful_saved_model():
    module = tf.Module()
    module.count = tf.Variable(1.0)
    module.total = tf.Variable(
        2.0,
        trainable=False,
        synchronization=tf.VariableSynchronization.ON_READ,
        aggregation=tf.VariableAggregation.SUM,
    )

    @tf.function(input_signature=[tf.TensorSpec([])])
    def add(value):
        module.count.assign_add(1.0)
        module.total.assign_add(value)
        return module.total / module.count

    module.add = add
    with tempfile.TemporaryDirectory() as folder:
        tf.saved_model.save(module, folder)
        loaded = tf.saved_model.load(folder)
    results = [wrap(lambda: loaded.add(3.0))() for wrap in MODES.values()]
    return [*results, loaded.count, loaded.total]


def around_fit(mode, *, shares_optimizer=True):
    """Steps before `fit`, in a callback, and between two calls of it."""
    model = create_model()
    model.compile(keras.optimizers.Adam(0.01, epsilon=0.01), "mse")
    step = MODES[mode](step_of(model, model.optimizer))
    callback_step = step
    if not shares_optimizer:
        callback_step = MODES[mode](step_of(model, keras.optimizers.SGD(0.001, momentum=0.9)))

    step()
    fit(model, callbacks=[after_each_batch(callback_step)])
    step()
    fit(model)
    return [*model.weights, *state_of(model.optimizer)]


def values_of(results):
    return [np.asarray(value.numpy() if hasattr(value, "numpy") else value) for value in results]


def assert_results(results, expected):
    """Compares values, and every device's copy of the mirrored variables among them."""
    for result, value, reference in zip(results, values_of(results), expected, strict=True):
        np.testing.assert_allclose(value, reference, rtol=1e-4, atol=1e-5)
        variable = vars(result).get("_value", result) if hasattr(result, "assign") else None
        if isinstance(variable, tf.distribute.DistributedValues):
            if variable.aggregation != tf.VariableAggregation.SUM:
                for copy in variable.values[1:]:
                    np.testing.assert_array_equal(copy.numpy(), variable.values[0].numpy())


def check(program, *args, **kwargs):
    """Asserts that a program gives the values that it gives without tfdist."""
    print(program.__name__, args, kwargs)
    # One eager reference serves all modes, except where they differ in plain Keras too: XLA draws
    # other dropout masks, and Keras 2's Nadam keeps a counter in Python.
    plain_args = args
    if args and (program, *args) not in [(stateful_layers, "xla"), (optimizer_options, "xla")]:
        plain_args = ("eager",)
    key = (__name__, program.__name__, plain_args, kwargs)
    expected = plain_reference(key, lambda: values_of(program(*plain_args, **kwargs)))
    assert_results(program(*args, **kwargs), expected)

"""Programs that put a user's function into one of Keras's extension points.

They do not import tfdist, so that a plain Keras process can run them.
"""

import keras
import numpy as np
import tensorflow as tf

GlorotUniform = keras.initializers.GlorotUniform
KERAS_3 = hasattr(keras, "ops")
_RANDOM = np.random.default_rng(0)
X = _RANDOM.normal(size=(13, 4)).astype("float32")
Y = _RANDOM.normal(size=(13, 2)).astype("float32")


class Behavior:
    """A function of a tensor that gives other results on parts of a batch or of a gradient."""

    def __init__(self, name):
        self.name = name
        self.count = tf.Variable(0, trainable=False)
        self.value = tf.Variable(0.5, trainable=False)

    def __call__(self, x):
        x = tf.convert_to_tensor(x)
        if self.name == "clip":
            return tf.clip_by_norm(x, 0.3)
        if self.name == "normalize":
            return x / (0.5 + tf.sqrt(1e-3 + tf.reduce_sum(tf.square(x))))
        if self.name == "count":
            return x / tf.sqrt(tf.cast(self.count.assign_add(1), x.dtype))
        if self.name == "running":
            largest = tf.stop_gradient(tf.reduce_max(tf.abs(x)))
            return x / (1 + self.value.assign(0.5 * self.value + 0.5 * largest))
        assert self.name == "capture"
        return x * self.value


BEHAVIORS = ("clip", "normalize", "count", "running", "capture")
POINTS = {}
"""For each extension point, a function from a behavior to the arguments of `build`."""


def point(*, is_available=True):
    def register(function):
        if is_available:
            POINTS[function.__name__] = function
        return function

    return register


def build(layer=None, dense=(), model_class=keras.Sequential, change=None, **compiled):
    layers = [
        keras.layers.Dense(3, kernel_initializer=GlorotUniform(seed=1), **dict(dense)),
        *([layer] if layer is not None else []),
        keras.layers.Dense(2, kernel_initializer=GlorotUniform(seed=2)),
    ]
    model = model_class([keras.Input((4,)), *layers])
    model.compile(**{"optimizer": keras.optimizers.SGD(0.1), "loss": "mse", **compiled})
    if change is not None:
        change(model)
    return model


def train(name, behavior_name):
    """Returns the weights, the logs and the behavior's state after batches of 5, 5 and 3."""
    behavior = Behavior(behavior_name)
    model = build(**POINTS[name](behavior))
    history = model.fit(X, Y, batch_size=5, shuffle=False, verbose=0).history
    logs = [history[key] for key in sorted(history)]
    return [*model.get_weights(), *logs, behavior.count.numpy(), behavior.value.numpy()]


# ---- Layers and models


@point()
def layer_call(f):
    class Custom(keras.layers.Layer):
        def call(self, x):
            return f(x)

        def compute_output_shape(self, shape):
            return shape

    return {"layer": Custom()}


@point()
def lambda_layer(f):
    return {"layer": keras.layers.Lambda(lambda x: f(x), output_shape=(3,))}


@point()
def activation(f):
    return {"dense": {"activation": lambda x: f(x)}}


@point()
def activity_regularizer(f):
    return {"dense": {"activity_regularizer": lambda x: tf.reduce_sum(tf.square(f(x)))}}


@point()
def weight_regularizer(f):
    class Custom(keras.regularizers.Regularizer):
        def __call__(self, x):
            return tf.reduce_sum(tf.square(f(x)))

    return {"dense": {"kernel_regularizer": Custom()}}


@point()
def constraint(f):
    class Custom(keras.constraints.Constraint):
        def __call__(self, x):
            return f(x)

    return {"dense": {"kernel_constraint": Custom()}}


@point(is_available=KERAS_3)
def dtype_policy(f):
    class Custom(keras.DTypePolicy):
        def convert_input(self, x, autocast, dtype):
            return f(x) if tf.is_tensor(x) else x

    def change(model):
        model.layers[-1]._dtype_policy = Custom("float32")

    return {"change": change}


@point()
def method_of_a_layer_instance(f):
    def change(model):
        layer = model.layers[-1]
        rescale = layer.call
        layer.call = lambda x, **_: rescale(f(x))

    return {"change": change}


@point()
def compute_loss(f):
    class Custom(keras.Sequential):
        def compute_loss(self, x=None, y=None, y_pred=None, *args, **kwargs):
            return super().compute_loss(x, y, f(y_pred), *args, **kwargs)

    return {"model_class": Custom}


@point()
def compute_metrics_of_a_model_instance(f):
    def change(model):
        compute = model.compute_metrics
        model.compute_metrics = lambda x, y, y_pred, sample_weight=None: compute(
            x, y, f(y_pred), sample_weight
        )

    return {"change": change, "metrics": ["mae"]}


# ---- Losses and metrics


@point()
def loss_function(f):
    return {"loss": lambda y, p: tf.reduce_mean(tf.square(f(p) - y), -1)}


@point()
def loss_call(f):
    class Custom(keras.losses.Loss):
        def call(self, y, p):
            return tf.reduce_mean(tf.square(f(p) - y), -1)

    return {"loss": Custom()}


@point()
def loss_dunder_call(f):
    class Custom(keras.losses.MeanSquaredError):
        def __call__(self, y_true, y_pred, sample_weight=None):
            return super().__call__(y_true, f(y_pred), sample_weight)

    return {"loss": Custom()}


@point()
def metric_function(f):
    def error(y, p):
        return tf.reduce_mean(tf.abs(f(p) - y), -1)

    return {"metrics": [error]}


@point()
def metric_update_state(f):
    class Custom(keras.metrics.MeanAbsoluteError):
        def update_state(self, y_true, y_pred, sample_weight=None):
            return super().update_state(y_true, f(y_pred), sample_weight)

    return {"metrics": [Custom()]}


# ---- Optimizers


@point()
def schedule(f):
    class Custom(keras.optimizers.schedules.LearningRateSchedule):
        def __call__(self, step):
            return 0.1 * f(1 + tf.cast(step, tf.float32))

        def get_config(self):
            return {}

    return {"optimizer": keras.optimizers.SGD(Custom())}


def changing_gradients(f, method, *, of_pairs=False):
    """Returns SGD with a method that changes the gradients in its first argument."""

    def override(self, first, *args, **kwargs):
        changed = [(f(g), v) for g, v in first] if of_pairs else [f(g) for g in first]
        return getattr(keras.optimizers.SGD, method)(self, changed, *args, **kwargs)

    return {"optimizer": type("Custom", (keras.optimizers.SGD,), {method: override})(0.1)}


@point()
def optimizer_apply_gradients(f):
    return changing_gradients(f, "apply_gradients", of_pairs=True)


@point(is_available=KERAS_3)
def optimizer_apply(f):
    return changing_gradients(f, "apply")


@point()
def optimizer_clip_gradients(f):
    return changing_gradients(f, "_clip_gradients")


@point(is_available=KERAS_3)
def optimizer_backend_apply_gradients(f):
    return changing_gradients(f, "_backend_apply_gradients")


@point(is_available=KERAS_3)
def optimizer_backend_update_step(f):
    return changing_gradients(f, "_backend_update_step")


@point(is_available=not KERAS_3)
def optimizer_compute_gradients(f):
    class Custom(keras.optimizers.SGD):
        def compute_gradients(self, *args, **kwargs):
            return [(f(g), v) for g, v in super().compute_gradients(*args, **kwargs)]

    return {"optimizer": Custom(0.1)}


@point()
def optimizer_update_step(f):
    class Custom(keras.optimizers.SGD):
        def update_step(self, gradient, *args, **kwargs):
            return super().update_step(f(gradient), *args, **kwargs)

    return {"optimizer": Custom(0.1)}


@point()
def method_of_an_optimizer_instance(f):
    optimizer = keras.optimizers.SGD(0.1)
    apply = optimizer.apply_gradients
    optimizer.apply_gradients = lambda pairs, **named: apply([(f(g), v) for g, v in pairs], **named)
    return {"optimizer": optimizer}


@point(is_available=KERAS_3)
def optimizer_that_accumulates(f):
    cls = type(changing_gradients(f, "apply")["optimizer"])
    return {"optimizer": cls(0.1, gradient_accumulation_steps=2)}


@point(is_available=KERAS_3)
def optimizer_that_wraps_another(f):
    class Custom(keras.optimizers.Optimizer):
        def __init__(self):
            super().__init__(0.1)
            self.wrapped = keras.optimizers.SGD(0.1)

        def apply(self, grads, trainable_variables=None):
            self.wrapped.apply([f(g) for g in grads], trainable_variables)

    return {"optimizer": Custom()}


@point()
def optimizer_inside_loss_scaling(f):
    inner = changing_gradients(f, "_clip_gradients")["optimizer"]
    return {"optimizer": keras.mixed_precision.LossScaleOptimizer(inner)}

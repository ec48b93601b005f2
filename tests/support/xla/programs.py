"""Small programs that train with and without XLA, and a record of what was compiled."""

import contextlib
import gc
from unittest import mock

import keras
import numpy as np
import tensorflow as tf

import tfdist
from tests.support.references import plain_reference, tfdist_reference
from tfdist._compat.keras_version import KERAS_3
from tfdist.step.context import StepContext
from tfdist.xla import compiler, fallback

SAMPLES, BATCH = 17, 8  # the last batch has one sample, so some shards are empty
X = np.random.default_rng(0).normal(size=(SAMPLES, 6)).astype("float32")
Y = np.random.default_rng(1).integers(0, 3, SAMPLES)
TOKENS = np.random.default_rng(2).integers(0, 20, (SAMPLES, 5))
LOSS = "sparse_categorical_crossentropy"


class Traces(list):
    """The functions of each compiled step that was traced, by name."""

    def __init__(self):
        super().__init__()
        self.failures = []
        self.uncompiled_steps = []

    def fallbacks(self):
        """The names of the uncompiled copies of guarded segments."""
        return {name for name in set().union(*self) if name.startswith(fallback.UNCOMPILED)}

    def segments(self, trace=None):
        chosen = self if trace is None else [self[trace]]
        return {
            name: function
            for functions in chosen
            for name, function in functions.items()
            if "segment" in name
        }

    def uncompiled(self):
        """The types of all operations outside of segments."""
        unused = set() if self.failures else self.fallbacks()
        outer = [
            function
            for functions in self
            for name, function in functions.items()
            if "segment" not in name and name not in unused
        ]
        return {node.op for function in outer for node in function.node_def}


@contextlib.contextmanager
def recording():
    traces = Traces()
    call = compiler._call
    log_fallback = StepContext.log_fallback

    def record(main, functions, traced):
        traces.append(functions)
        return call(main, functions, traced)

    def record_fallback(context, reason):
        traces.uncompiled_steps.append(reason)
        log_fallback(context, reason)

    with (
        mock.patch.object(StepContext, "log_fallback", record_fallback),
        mock.patch.object(compiler, "_call", record),
        mock.patch.object(fallback, "_log_failure", traces.failures.append),
    ):
        yield traces


def dense(width=8, cls=keras.Model):
    inputs = keras.Input((6,))
    return cls(inputs, keras.layers.Dense(3, "softmax")(keras.layers.Dense(width, "tanh")(inputs)))


def recurrent():
    layers = keras.layers
    return keras.Sequential(
        [
            keras.Input((5,), dtype="int32"),
            layers.Embedding(20, 4),
            layers.SimpleRNN(4),
            layers.Dense(3, "softmax"),
        ]
    )


class TwoOptimizers(keras.Model):
    """The second loss is computed after the first update, as in a GAN."""

    def compile(self, optimizer, **kwargs):
        super().compile(optimizer, **kwargs)
        self.second = keras.optimizers.SGD(0.1, momentum=0.5)

    def train_step(self, data):
        x, y = data
        for optimizer, layer in ((self.optimizer, self.layers[1]), (self.second, self.layers[2])):
            with tf.GradientTape() as tape:
                losses = keras.losses.sparse_categorical_crossentropy(y, self(x))
                loss = (
                    tf.reduce_mean(losses)
                    if layer is self.layers[1]
                    else tf.reduce_sum(losses) / BATCH
                )
            optimizer.apply_gradients(
                zip(
                    tape.gradient(loss, layer.trainable_weights),
                    layer.trainable_weights,
                    strict=True,
                )
            )
        return {"last": loss}


SGD = keras.optimizers.SGD
ours = tfdist.optimizers
PROGRAMS = {
    "clipped Adam": lambda: (dense(), keras.optimizers.Adam(0.01, global_clipnorm=0.1), X),
    "two optimizers": lambda: (dense(cls=TwoOptimizers), SGD(0.1), X),
    "loss scaling": lambda: (dense(), tfdist.mixed_precision.LossScaleOptimizer(ours.LARS(0.5)), X),
    "accumulation": lambda: (dense(), ours.GradientAccumulation(SGD(0.1), 2), X),
    "embedding and loop": lambda: (recurrent(), SGD(0.1), TOKENS),
    "scaled embedding": lambda: (
        recurrent(),
        tfdist.mixed_precision.LossScaleOptimizer(SGD(0.1)),
        TOKENS,
    ),
    "large": lambda: (dense(2048), keras.optimizers.Adam(0.001, epsilon=1e-3), X),
}
WITH_TFDIST_OPTIMIZER = ("loss scaling", "accumulation", "scaled embedding")


def train(name, jit_compile, *, evaluates=False, **kwargs):
    """The weights and logs of a program; also its test loss and predictions."""
    keras.utils.set_random_seed(0)
    model, optimizer, x = PROGRAMS[name]()
    rng = np.random.default_rng(0)
    model.set_weights([rng.normal(0, 0.1, weight.shape) for weight in model.get_weights()])
    model.compile(
        optimizer,
        loss=LOSS,
        metrics=["accuracy"] if evaluates else None,
        jit_compile=jit_compile,
        **kwargs,
    )
    # The step must own all that it calls.
    collect = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: gc.collect())
    history = model.fit(
        x, Y, batch_size=BATCH, epochs=2, shuffle=False, verbose=0, callbacks=[collect]
    ).history
    results = [*model.get_weights(), *(history[key] for key in sorted(history))]
    if evaluates:
        results += [
            model.evaluate(x, Y, batch_size=BATCH, verbose=0),
            model.predict(x, batch_size=BATCH, verbose=0),
        ]
    return results


def expected(name, **kwargs):
    """What one process gives without XLA; call it outside of the strategy's scope."""
    reference = tfdist_reference if name in WITH_TFDIST_OPTIMIZER else plain_reference
    return reference((__name__, name, KERAS_3, kwargs), lambda: train(name, False, **kwargs))


def assert_compiled_and_equal(strategy, name, **kwargs):
    wanted = expected(name, **kwargs)
    with strategy.scope(), recording() as traces:
        actual = train(name, True, **kwargs)
    for one, other in zip(actual, wanted, strict=True):
        np.testing.assert_allclose(one, other, atol=1e-5, rtol=1e-4, err_msg=name)
    assert traces.segments(), name
    assert not {"MatMul", "Tanh", "TanhGrad"} & traces.uncompiled(), name
    return traces

"""A pipeline with a frozen and an unfrozen sublayer, both of which 0.1.0 and 1.0.0 ignored.

With such a release installed, `python -m tests.compat.frozen_pipeline` stores its checkpoint after
two epochs.
"""

import tempfile

import keras

import tfdist
from tests.compat import cases
from tests.compat.write_fixtures import store


class Block(keras.layers.Layer):
    """All sublayers have the same shapes, so state that is loaded into the wrong one raises no
    error.
    """

    def __init__(self, **kwargs):
        super().__init__(**kwargs)
        self.parts = [keras.layers.Dense(6, "tanh", trainable=index < 3) for index in range(4)]

    def build(self, shape):
        for part in self.parts:
            part.build(shape)

    def call(self, x):
        for part in self.parts:
            x = x + part(x)
        return x


def weights(model):
    """In an order that does not depend on what is frozen."""
    layers = [model.get_layer("first"), *model.get_layer("block").parts, model.get_layer("last")]
    return [weight for layer in layers for weight in (layer.kernel, layer.bias)]


def initialized(model):
    for phase, weight in enumerate(weights(model)):
        weight.assign(cases.wave(tuple(weight.shape), phase))
    return model


def network():
    return initialized(cases.network(Block(name="block")))


def with_changes(model):
    for index, part in enumerate(model.get_layer("block").parts):
        part.trainable = index >= 2
    return model


def adam():
    return keras.optimizers.Adam(0.01)


def train(folder, epochs, optimizer=adam, after_compile=lambda model: None):
    with tfdist.HierarchicalStrategy(pipelined=True).scope():
        model = tfdist.pipeline.PipelineModel(
            with_changes(network()), ["CPU:0", "CPU:0"], "gpipe", balance=[2, 1]
        )
        model.compile(tfdist.optimizers.GlobalClip(optimizer(), global_clipnorm=1e6), "mse")
    # On Keras 2, those releases also copied the weights in the wrong order.
    initialized(model.model)
    after_compile(model.model)
    model.fit(
        cases.dataset(),
        epochs=epochs,
        shuffle=False,
        verbose=0,
        callbacks=[tfdist.callbacks.CheckpointAndResume(folder, keep=1)],
    )
    return model.model


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        train(temporary, 2)
        store(temporary, f"frozen_pipeline/{tfdist.__version__}")

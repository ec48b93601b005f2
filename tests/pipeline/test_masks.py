"""Padding masks go from stage to stage."""

import keras
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.masks import padded
from tests.support.pipeline.pipeline_model import assert_close, compiled, fit
from tests.support.references import plain_reference
from tests.support.training import dense
from tfdist import HierarchicalStrategy
from tfdist.errors import UnsupportedError
from tfdist.pipeline import PipelineModel

L = keras.layers


class Tokens(L.Layer):
    """Has a mask only when it is called with real tensors, as KerasHub's embeddings do."""

    def __init__(self, **kwargs):
        super().__init__(**kwargs)
        self.embedding = L.Embedding(
            9, 4, keras.initializers.RandomNormal(0, 1, seed=1), mask_zero=True
        )

    def build(self, shape):
        self.embedding.build(shape)

    def call(self, tokens):
        return self.embedding(tokens)

    def compute_output_shape(self, shape):
        return (*shape, 4)


class Centered(L.Layer):
    """Reads the mask from its input, and has no argument for it."""

    def __init__(self, **kwargs):
        super().__init__(**kwargs)
        self.supports_masking = True

    def call(self, x):
        mask = getattr(x, "_keras_mask", None)
        weights = tf.ones_like(x) if mask is None else tf.cast(mask, x.dtype)[..., None]
        return x - tf.reduce_sum(x * weights, 1, keepdims=True) / 5


def classifier():
    """The embeddings' mask is needed in the next stage, and with the skip connection in the one
    after it.
    """
    tokens = keras.Input((None,), dtype="int32")
    embedded = Tokens()(tokens)
    x = L.Add()([dense(4, 2, activation="tanh")(Centered()(embedded)), embedded])
    return keras.Model(tokens, dense(1, 3)(L.GlobalAveragePooling1D()(x)))


def trained(model):
    history = fit(compiled(model), padded(), batch_size=8)
    return [
        history["loss"],
        model.predict(padded()[0], verbose=0),
        *getattr(model, "model", model).get_weights(),
    ]


def expected():
    return plain_reference("masked classifier", lambda: trained(classifier()))


@pytest.mark.slow
def test_masks_cross_stages():
    assert_close(
        trained(PipelineModel(classifier(), ["CPU:0"] * 3, "gpipe", 2, [1, 2, 3], recompute=True)),
        expected(),
    )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_masks_cross_ranks():
    plain = expected()
    with HierarchicalStrategy(pipelined=2).scope():
        actual = trained(
            PipelineModel(classifier(), schedule="1f1b", microbatches=2, balance=[1, 5])
        )
    assert_close(actual, plain)


@pytest.mark.parametrize(
    "embedding", [Tokens, lambda: L.Embedding(9, 4, mask_zero=True)], ids=["hidden", "symbolic"]
)
def test_a_mask_that_reaches_the_loss_of_a_microbatch_is_refused(embedding):
    tagger = keras.Sequential([keras.Input((5,), dtype="int32"), embedding(), dense(1, 1)])
    with refused(UnsupportedError, masked_output=0):
        PipelineModel(tagger, ["CPU:0"] * 2, "1f1b", balance=[1, 1])

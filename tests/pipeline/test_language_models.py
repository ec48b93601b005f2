"""Nested models, tied embeddings, side inputs, masked losses and subclassed models."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.masks import padded
from tests.support.pipeline.pipeline_model import assert_close, compiled, fit, fit_plain
from tests.support.references import plain_reference
from tests.support.training import dense, some_data
from tfdist import HierarchicalStrategy
from tfdist._compat.variables import first_copy, unwrap
from tfdist.errors import UnsupportedError
from tfdist.pipeline import PipelineModel
from tfdist.pipeline.balance import stage_starts
from tfdist.pipeline.layers.graph import graph_of

L = keras.layers
TWO_STAGES = ["CPU:0"] * 2
registered = keras.saving.register_keras_serializable(package="language_models")


@registered
class Reversible(L.Layer):
    """Embeds and masks tokens, or gives logits."""

    def build(self, shape):
        start = keras.initializers.RandomNormal(0, 0.5, seed=1)
        self.table = self.add_weight(
            name="table", shape=(9, 4), initializer=start, regularizer=keras.regularizers.L2(0.01)
        )
        self.built = True

    def call(self, x, reverse=False):
        outputs = (
            tf.matmul(x, self.table, transpose_b=True) if reverse else tf.gather(self.table, x)
        )
        outputs._keras_mask = getattr(x, "_keras_mask", None) if reverse else tf.not_equal(x, 0)
        return outputs

    def compute_mask(self, inputs, mask=None):
        return None


@registered
class Gate(L.Layer):
    def call(self, x, gate):
        outputs = x * gate[..., None]
        outputs._keras_mask = getattr(x, "_keras_mask", None)
        return outputs

    def compute_mask(self, inputs, mask=None):
        return None


class Head(L.Layer):
    def __init__(self, embedding, **kwargs):
        super().__init__(**kwargs)
        self.embedding = L.deserialize(embedding) if isinstance(embedding, dict) else embedding
        self.supports_masking = True

    def build(self, shape):
        pass

    def call(self, x):
        return self.embedding(x, reverse=True)

    def get_config(self):
        return {"name": self.name, "embedding": keras.saving.serialize_keras_object(self.embedding)}


def inputs():
    return {
        "tokens": keras.Input((None,), dtype="int32", name="tokens"),
        "gate": keras.Input((None,), name="gate"),
    }


def language_model(*, has_head=False):
    inner = inputs()
    outer = inputs()
    embedding = Reversible(name="embedding")
    x = dense(4, 2, activation="tanh")(embedding(inner["tokens"]))
    x = keras.Model(inner, dense(4, 3)(Gate(name="gated")(x, gate=inner["gate"])))(outer)
    return keras.Model(outer, Head(embedding)(x) if has_head else embedding(x, reverse=True))


class Subclassed(keras.Model):
    """Computes what `language_model` does, and then `last`."""

    def __init__(self, last=lambda self, x, training: x):
        super().__init__()
        self.embedding = Reversible()
        self.first = dense(4, 2, activation="tanh")
        self.gate = Gate(name="gated")
        self.second = dense(4, 3)
        self.last = last
        self.dropout = L.Dropout(0.5)

    def call(self, x, training=None):
        x = self.second(
            self.gate(self.first(self.embedding(x["tokens"])), gate=x["gate"]), training=training
        )
        return self.embedding(self.last(self, x, training), reverse=True)

    def pipeline_stages(self):
        return [self.embedding, self.first, self.gate, self.second]

    def pipeline_inputs(self):
        return inputs()


def trained(model, optimizer=None):
    tokens = padded()[0]
    gate, weights = np.random.default_rng(1).uniform(0.5, 1.5, (2, 16, 5)).astype("float32")
    data = {"tokens": tokens, "gate": gate}, np.roll(tokens, 1, axis=1)
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    accuracy = keras.metrics.SparseCategoricalAccuracy()
    optimizer = optimizer or keras.optimizers.SGD(0.1, momentum=0.9)
    model.compile(optimizer, loss, weighted_metrics=[accuracy])
    history = fit(model, data, sample_weight=weights, batch_size=8)
    plain = model.unpipelined() if hasattr(model, "unpipelined") else model
    return [history["loss"], history[accuracy.name], *plain.get_weights()]


def expected():
    return plain_reference("language model", lambda: trained(language_model()))


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"), Layout(4, 1, "mpi"))
def test_tied_embeddings_and_a_masked_loss_over_ranks():
    plain = expected()
    strategy = HierarchicalStrategy(pipelined=2)
    with strategy.scope():
        model = PipelineModel(language_model(), schedule="gpipe", microbatches=2)
        assert_close(trained(model), plain)
    if strategy.is_chief and len(strategy.devices) == 2:
        assert [first_copy(unwrap(weight)).device[-5:] for weight in model.model.weights[:2]] == [
            "CPU:0",
            "CPU:1",
        ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "build", [lambda: language_model(has_head=True), Subclassed], ids=["nested", "subclassed"]
)
def test_tied_embeddings_and_a_masked_loss(build):
    model = PipelineModel(build(), TWO_STAGES, "gpipe", 2, [2, 3])
    assert model._hidden.cut.output_masks
    assert_close(trained(model), expected())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_adam_trains_a_table_that_is_also_the_head():
    """Its gradient is dense in the plain model too, so it is not refused."""
    plain = plain_reference("tied, Adam", lambda: trained(language_model(), "adam"))
    with HierarchicalStrategy(pipelined=2).scope():
        model = PipelineModel(language_model(), microbatches=2)
        assert_close(trained(model, "adam"), plain)


def test_asynchronous_schedules_refuse_tied_stages():
    with refused(UnsupportedError, layer="embedding", stages=(0, 1)):
        PipelineModel(language_model(), TWO_STAGES, "stash", balance="parameters")


@pytest.mark.parametrize(
    "last",
    [
        lambda self, x, training: 2 * x,
        lambda self, x, training: self.dropout(x),
        lambda self, x, training: self.first(x) if training else x,
        lambda self, x, training: self.first(x, training=False),
        lambda self, x, training: self.add_loss(x) or x,
    ],
    ids=["operation", "unlisted", "branch", "mode", "loss"],
)
def test_stages_that_differ_from_call_are_refused(last):
    model = Subclassed(last)
    with refused(UnsupportedError, model="Subclassed", difference=...):
        PipelineModel(model, TWO_STAGES, "gpipe")
    assert type(model.first) is L.Dense


def block(seed):
    return keras.Sequential(
        [keras.Input((6,)), dense(6, seed, name="same", activation="tanh"), dense(6, seed + 1)]
    )


def twice():
    x = keras.Input((6,))
    shared = block(1)
    return keras.Model(x, dense(1, 5)(block(3)(shared(shared(x)))))


@pytest.mark.slow
def test_a_nested_model_that_is_called_twice_and_files_of_any_cut(tmp_path):
    data = some_data(samples=8)
    plain = fit_plain("called twice", lambda: compiled(twice()), data)
    model = compiled(PipelineModel(twice(), TWO_STAGES, "1f1b", 2, [1, 6]))
    np.testing.assert_allclose(fit(model, data)["loss"], plain.history["loss"], rtol=1e-5)
    model.save(path := str(tmp_path / "model.keras"))
    loaded = keras.models.load_model(path)
    top_level = PipelineModel(twice(), TWO_STAGES, balance=[2, 2])
    assert loaded.get_config()["balance"] == [1, 6]
    assert [len(part.model.weights) for part in top_level._hidden.cut.parts] == [4, 6]
    top_level.compile_from_config(model.get_compile_config())
    top_level.load_weights(path)
    for candidate in (loaded, top_level):
        assert_close(candidate.unpipelined().get_weights(), plain.get_weights())


def test_the_balance_avoids_cuts_that_would_be_refused():
    model = twice()
    assert stage_starts(model, 2, "parameters", may_tie=True) == [0, 3]
    assert stage_starts(model, 2, "parameters") == [0, 4]
    model.layers[1].trainable = False
    assert stage_starts(model, 2, "parameters", must_train=True) == [0, 5]


def test_nested_models_that_do_more_than_their_layers_stay_whole():
    class Doubled(keras.Sequential):
        def call(self, inputs, training=None, mask=None):
            return 2 * super().call(inputs)

    x = keras.Input((6,))
    model = keras.Model(
        x, Doubled([keras.Input((6,)), dense(6, 1), dense(6, 2)])(block(1)(x, training=False))
    )
    assert len(graph_of(model, inline=True).calls) == 2


def test_embeddings_sum_their_gradients_in_full_precision():
    """In bfloat16, a sum of ones stops at 256."""

    def table(wrap):
        backbone = keras.Sequential(
            [keras.Input((512,), dtype="int32"), L.Embedding(1, 1, "zeros"), L.Flatten()]
        )
        model = wrap(keras.Sequential([keras.Input((512,), dtype="int32"), backbone]))
        model.compile(keras.optimizers.SGD(1.0), "mae")
        model.train_on_batch(np.zeros((2, 512), "int32"), np.ones((2, 512), "float32"))
        return model.get_weights()

    keras.mixed_precision.set_global_policy("mixed_bfloat16")
    try:
        assert_close(
            table(lambda model: PipelineModel(model, TWO_STAGES, "gpipe", 1, [1, 1])),
            table(lambda model: model),
        )
    finally:
        keras.mixed_precision.set_global_policy("float32")

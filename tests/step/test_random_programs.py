"""Programs drawn at random: what they train on any layout is what they train on one process.

`make soak-equality` draws other ones each day, and more of them.
"""

import os
from typing import NamedTuple

import keras
import numpy as np
import pytest
import tensorflow as tf
from hypothesis import given, Phase, seed, settings
from hypothesis import strategies as st

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.integration.losses import dice, ignoring, KERAS_3, mean, neighbours, total
from tests.support.integration.metrics import METRICS
from tests.support.references import plain_reference
from tests.support.steps import CHANGES, LOSSES
from tests.support.training import dense, init

COUNT = int(os.environ.get("TFDIST_TEST_PROGRAMS", "7"))
SEED = int(os.environ.get("TFDIST_TEST_SEED", "0"))
FEATURES = 5
STEPS = 4
CLASSES = 3
WORDS = ["a", "b", "c"]
MEANS = ["sum_over_batch_size", "sum", *(["mean", "mean_with_sample_weight"] if KERAS_3 else [])]


class Program(NamedTuple):
    """What a user may have written."""

    loss: str
    reduction: str
    masks: str
    """Which words of a sample count: all, those that `Masking` leaves over, or no layer sees
    sequences at all; or "text", which the model pads to the longest of a batch.
    """
    weights: str
    optimizer: str
    clips: str
    accumulates: int
    regularizes: bool
    batch_size: int
    samples: int
    step: str
    """The loss of a custom `train_step`, in place of the compiled one; empty for Keras's step."""
    change: str
    """What that step does to its gradients."""
    metric: str


PROGRAMS = st.builds(
    Program,
    loss=st.sampled_from(
        ["squares", "cross entropy", "ignored labels", "mean", "total", "dice", "neighbours"]
    ),
    reduction=st.sampled_from(MEANS),
    masks=st.sampled_from(["no words", "no words", "all words", "some words", "text"]),
    weights=st.sampled_from(["none", "of samples", "some are 0", "of classes"]),
    optimizer=st.sampled_from(["SGD", "Adam", "RMSprop", "Adagrad"]),
    clips=st.sampled_from(["", "", "clipnorm", "clipvalue", "global_clipnorm"]),
    accumulates=st.sampled_from([0, 0, 2, 3] if KERAS_3 else [0]),
    regularizes=st.booleans(),
    batch_size=st.integers(4, 12),
    samples=st.integers(12, 40),
    step=st.one_of(st.just(""), st.sampled_from(sorted(LOSSES))),
    change=st.sampled_from(["", "", *sorted(CHANGES)]),
    metric=st.sampled_from(["", *sorted(METRICS)]),
)


class Custom(keras.Sequential):
    def train_step(self, data):
        x, y = data[:2]
        with tf.GradientTape() as tape:
            predictions = self(x, training=True)
            loss = tf.add_n(
                [LOSSES[self.program().step](y, predictions, self.layers[-1]), *self.losses]
            )
        gradients = tape.gradient(loss, self.trainable_weights)
        if self.program().change:
            gradients = CHANGES[self.program().change](
                [tf.convert_to_tensor(gradient) for gradient in gradients], y
            )
        self.optimizer.apply_gradients(zip(gradients, self.trainable_weights, strict=True))
        return self.compute_metrics(x, y, predictions, None) | {"cost": loss}


def loss_of(program: Program):
    """A function of the user's returns one number, whatever reduction a class would have."""
    functions = {"mean": mean, "total": total, "dice": dice, "neighbours": neighbours}
    if program.loss in functions:
        return functions[program.loss]
    if program.loss == "ignored labels":
        return ignoring(reduction=program.reduction)
    if program.loss == "squares":
        return keras.losses.MeanSquaredError(reduction=program.reduction)
    return keras.losses.CategoricalCrossentropy(from_logits=True, reduction=program.reduction)


def optimizer_of(program: Program):
    kwargs = {program.clips: 0.05} if program.clips else {}
    if program.accumulates:
        kwargs["gradient_accumulation_steps"] = program.accumulates
    # Where gradients are next to nothing, a step would be their sign, which rounding decides.
    return getattr(keras.optimizers, program.optimizer)(
        0.01, **kwargs, **({} if program.optimizer == "SGD" else {"epsilon": 1e-2})
    )


def model_of(program: Program):
    shape = (FEATURES,) if program.masks == "no words" else (STEPS, FEATURES)
    masking = [keras.layers.Masking()] if program.masks == "some words" else []
    regularizer = "l2" if program.regularizes else None
    hidden = dense(
        4, 1, activation="tanh", kernel_regularizer=regularizer, activity_regularizer=regularizer
    )
    first = [keras.Input(shape), *masking]
    if program.masks == "text":
        embedding = keras.layers.Embedding(len(WORDS) + 2, FEATURES, embeddings_initializer=init(3))
        vectorization = keras.layers.TextVectorization(vocabulary=WORDS)
        first = [
            keras.Input((), dtype="string"),
            vectorization,
            embedding,
            keras.layers.GlobalAveragePooling1D(),
        ]
    model = (Custom if program.step else keras.Sequential)([*first, hidden, dense(CLASSES, 2)])
    model.program = lambda: program
    return model


def is_flat(program: Program) -> bool:
    """Whether each sample has one label."""
    return program.masks in ("no words", "text")


def data_of(program: Program):
    rng = np.random.default_rng(program.samples)
    shape = (program.samples,) if is_flat(program) else (program.samples, STEPS)
    x = rng.normal(size=(*shape, FEATURES)).astype("float32")
    labels = rng.integers(0, CLASSES, shape)
    if program.masks == "some words":
        x[rng.uniform(size=shape) < 0.4] = 0
    if program.masks == "text":
        x = tf.constant(
            [" ".join(rng.choice(WORDS, rng.integers(1, 7))) for _ in range(program.samples)]
        )
    weights = rng.uniform(size=program.samples).astype("float32")
    fit_arguments = {
        "none": {},
        "of samples": {"sample_weight": weights},
        "some are 0": {"sample_weight": np.where(weights < 0.4, 0, weights)},
        "of classes": {"class_weight": {0: 1.0, 1: 0.5, 2: 3.0}} if is_flat(program) else {},
    }[program.weights]
    return (
        x,
        labels if program.loss == "ignored labels" else np.eye(CLASSES, dtype="float32")[labels],
        fit_arguments,
    )


def trained(program: Program, strategy: tf.distribute.Strategy):
    """The weights and the losses."""
    with strategy.scope():
        model = model_of(program)
        model.compile(
            optimizer_of(program),
            loss_of(program),
            metrics=[METRICS[program.metric]()] if program.metric else [],
        )
    x, y, fit_arguments = data_of(program)
    history = model.fit(
        x, y, batch_size=program.batch_size, epochs=2, shuffle=False, verbose=0, **fit_arguments
    ).history
    return [
        *(weight.numpy() for weight in model.trainable_weights),
        *(np.array(history[name]) for name in sorted(history)),
    ]


def made_valid(program: Program) -> Program:
    """Custom steps and metrics take one-hot labels, one for each sample."""
    if not is_flat(program) or program.loss == "ignored labels":
        program = program._replace(step="", metric="")
    return program if program.step else program._replace(change="")


def is_valid(program: Program) -> bool:
    """With masks of words, Keras takes neither a loss that is one number nor weights of samples."""
    is_one_number = program.loss in ("mean", "total", "dice", "neighbours")
    return is_flat(program) or not (
        is_one_number or program.weights in ("of samples", "some are 0")
    )


def drawn() -> list[Program]:
    """Distinct programs, the same on all ranks."""
    selected: list[Program] = []

    @seed(SEED)
    @settings(max_examples=3 * COUNT, database=None, phases=[Phase.generate])
    @given(PROGRAMS.map(made_valid).filter(is_valid))
    def draw(program: Program) -> None:
        selected.append(program)

    draw()
    distinct = list(dict.fromkeys(selected))[:COUNT]
    assert len(distinct) == COUNT
    return distinct


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"), timeout_s=240 + 10 * COUNT)
def test_random_programs():
    strategy = tfdist.HierarchicalStrategy()
    differ = []
    for program in drawn():
        expected = plain_reference(
            ("program", program),
            lambda program=program: trained(program, tf.distribute.get_strategy()),
        )
        pairs = zip(trained(program, strategy), expected, strict=True)
        if not all(
            np.allclose(mine, other, rtol=1e-4, atol=1e-5, equal_nan=True) for mine, other in pairs
        ):
            differ.append(program)
    assert not differ, "\n".join(map(str, differ))

"""Random lists of callbacks, interrupted and resumed, against a NumPy twin: `make soak KIND=rates`.

The twin predicts how far each step moves the weight, which checks momentum correction too.
"""

import functools
import os
import random

import keras
import numpy as np
import pytest

from tests.support.callbacks.probes import build, interrupt_at, Interrupted, Moves, X
from tfdist import callbacks as ours
from tfdist import HierarchicalStrategy
from tfdist._compat.keras_version import KERAS_3

FIRST_SEED = int(os.environ.get("TFDIST_TEST_SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("TFDIST_TEST_LISTS", "3")))
EPOCHS = 5
BASE = 0.5
MOMENTUM = 0.5
MIN_RATE = 0.1


def draw_factors(rng):
    """Returns each schedule's constructor, and its formula of the position and first factor."""
    length = rng.choice([2, 3, 7])
    return {
        "warmup": (
            functools.partial(ours.LearningRateWarmup, length),
            lambda at, first: np.interp(at, [0, length], [first, 1]),
        ),
        "cosine": (
            functools.partial(ours.CosineAnnealing, length),
            lambda at, first: np.cos(np.pi / 2 * (at % length) / length) ** 2,
        ),
        "polynomial": (
            functools.partial(ours.PolynomialDecay, 6, minimum=0.2),
            lambda at, first: 0.2 + 0.8 * max(0, 1 - at / 6) ** 2,
        ),
        "steps": (
            functools.partial(ours.StepDecay, {1: 0.5, length: 0.4}),
            lambda at, first: 0.5 ** (at >= 1) * 0.4 ** (at >= length),
        ),
        "cycle": (
            functools.partial(ours.CyclicalLearningRate, 0.25, length),
            lambda at, first: 1 - 0.75 * abs(at / length % 2 - 1),
        ),
    }


OTHERS = {
    "scaling": lambda: ours.LearningRateScaling(2),
    "ramp": lambda: ours.BatchSizeRamp({2: 2, 3: 2}, max_batch_size=8),
    "restart": lambda: ours.OptimizerRestart(epochs=[3]),
    "rollback": lambda: ours.RollbackOnDivergence(rate_factor=0.5),
    "scheduler": lambda: keras.callbacks.LearningRateScheduler(lambda epoch, rate: 0.9 * rate),
    "plateau": lambda: keras.callbacks.ReduceLROnPlateau(
        "flat", 0.5, patience=1, mode="min", min_lr=MIN_RATE
    ),
    "stopping": lambda: keras.callbacks.EarlyStopping("loss", patience=EPOCHS),
    "nan": keras.callbacks.TerminateOnNaN,
}


class Recipe:
    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        factors = draw_factors(rng)
        self.factors = dict(rng.sample(sorted(factors.items()), rng.randint(1, 3)))
        self.units = {name: rng.choice(["epoch", "epoch", "step"]) for name in self.factors}
        self.names = [*self.factors, *rng.sample(sorted(OTHERS), rng.randint(1, 6)), "saver"]
        rng.shuffle(self.names)

    def callbacks(self, saver):
        constructors = OTHERS | {"saver": saver}
        for name, (constructor, _) in self.factors.items():
            constructors[name] = functools.partial(constructor, unit=self.units[name])
        return [constructors[name]() for name in self.names]

    def twin(self, resumed_epoch=None):
        """Returns the epoch, rate and move of each step.

        As in plain Keras, a file of Keras's lacks the state of `ReduceLROnPlateau`, and a
        reduction that was made after it was written.
        """
        names = self.names
        base, velocity, steps = BASE, 0.0, []
        for epoch in range(EPOCHS):
            base *= 0.9 if "scheduler" in names else 1
            velocity *= not ("restart" in names and epoch == 3)
            size = 8 if "ramp" in names and epoch >= 2 else 4
            scale = size / 2 if "scaling" in names else 1
            for batch in range(len(X) // size):
                at = {"epoch": epoch + batch * size / len(X), "step": len(steps)}
                rate = base * scale * (0.5 if "ramp" in names and epoch >= 3 else 1)
                for name, (_, formula) in self.factors.items():
                    rate *= formula(at[self.units[name]], 1 / scale if scale > 1 else 0.1)
                velocity = MOMENTUM * velocity + 1
                steps.append((epoch, rate, rate * velocity))
            if "plateau" in names and epoch not in (0, resumed_epoch) and base > MIN_RATE:
                if epoch + 1 != resumed_epoch or names.index("plateau") < names.index("saver"):
                    base = max(base / 2, MIN_RATE)
        return steps


def flat(targets, outputs):
    return targets[:, 0]


@pytest.fixture(scope="module")
def new_model():
    """Returns a function that resets one model, which spares tracing its step again."""
    with HierarchicalStrategy().scope():
        model = build(keras.optimizers.SGD(BASE, MOMENTUM), metrics=[flat])
    model.fit(X, X, verbose=0)

    def reset():
        for variable in (*model.weights, *model.optimizer.variables):
            variable.assign(np.zeros_like(variable.numpy()))
        model.optimizer.learning_rate = BASE
        model._initial_epoch = model._training_state = None
        return model

    return reset


@pytest.mark.slow(except_for=["0-CheckpointAndResume", "1-CheckpointAndResume"])
@pytest.mark.parametrize("kind", ["ModelCheckpoint", "BackupAndRestore", "CheckpointAndResume"])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_resumed_run_has_the_rates_of_its_twin(seed, kind, new_model, tmp_path):
    recipe = Recipe(seed)
    path = str(tmp_path / ("last.weights.h5" if KERAS_3 else "last"))
    saver = {
        "ModelCheckpoint": lambda: keras.callbacks.ModelCheckpoint(path, save_weights_only=True),
        "BackupAndRestore": lambda: keras.callbacks.BackupAndRestore(str(tmp_path / "backup")),
        "CheckpointAndResume": lambda: ours.CheckpointAndResume(tmp_path, every_steps=2),
    }[kind]

    def train(model, *extra, **arguments):
        callbacks = [*recipe.callbacks(saver), *extra]
        return model.fit(X, X, 4, EPOCHS, verbose=0, callbacks=callbacks, **arguments)

    def assert_moves(seen, steps):
        expected = [move for _, _, move in steps]
        np.testing.assert_allclose(seen, expected, rtol=1e-4, atol=4e-6, err_msg=str(recipe.names))

    steps = recipe.twin()
    last = recipe.rng.randrange(4, len(steps))
    epoch = steps[last][0]
    model, before = new_model(), Moves()
    with pytest.raises(Interrupted):
        train(model, before, interrupt_at(model, last + 1))
    assert_moves(before.seen, steps[: last + 1])

    model, after = new_model(), Moves()
    if kind == "ModelCheckpoint":
        model.load_weights(path)
    history = train(model, after, initial_epoch=epoch if kind == "ModelCheckpoint" else 0)
    first = [step[0] for step in steps].index(epoch)
    if kind == "CheckpointAndResume":
        first += (last - first) // 2 * 2
    else:
        steps = recipe.twin(resumed_epoch=epoch)
    assert_moves(after.seen, steps[first:])
    logged = steps if kind == "CheckpointAndResume" else steps[first:]
    rates = {number: rate for number, rate, _ in logged}
    np.testing.assert_allclose(history.history["learning_rate"], list(rates.values()), rtol=1e-5)

"""Random programs that put a user's functions into several of Keras's extension points at once.

Each is equal to plain Keras, or refused by name. `make soak KIND=extensions` draws 500.
"""

import functools
import os
import random
from typing import NamedTuple

import keras
import numpy as np
import pytest

import tfdist
from tests.step.extension_points import Behavior, BEHAVIORS, build, POINTS
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tfdist.errors import UnsupportedError

COUNT = int(os.environ.get("TFDIST_TEST_PROGRAMS", "12"))
SEED = int(os.environ.get("TFDIST_TEST_SEED", "0"))
MAX_REFUSED = 0.05
RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(30, 4)).astype("float32")
Y = RANDOM.normal(size=(30, 2)).astype("float32")


class Program(NamedTuple):
    """Extension points with their behaviors, and how the model is trained."""

    uses: tuple[tuple[str, str], ...]
    has_batch_norm: bool
    batch_size: int
    samples: int


def drawn(seed, count):
    rng = random.Random(seed)
    programs = []
    for _ in range(count):
        points = rng.sample(sorted(POINTS), rng.randint(1, 3))
        uses = tuple((point, rng.choice(BEHAVIORS)) for point in points)
        size = rng.randint(3, 9)
        programs.append(Program(uses, rng.random() < 0.3, size, rng.randint(size, 3 * size)))
    return programs


def built(program):
    """Returns a program's compiled model, and its behaviors."""
    arguments = {}
    behaviors = []
    for point, name in program.uses:
        behaviors.append(Behavior(name))
        arguments = POINTS[point](behaviors[-1]) | arguments  # the first use of an argument wins
    if program.has_batch_norm:
        arguments.setdefault("layer", keras.layers.BatchNormalization(epsilon=0.1))
    return build(**arguments), behaviors


def train(program):
    """Returns the weights, the logs and the state of each behavior."""
    model, behaviors = built(program)
    x, y = X[: program.samples], Y[: program.samples]
    history = model.fit(x, y, program.batch_size, shuffle=False, verbose=0).history
    state = [variable.numpy() for one in behaviors for variable in (one.count, one.value)]
    return [*model.get_weights(), *(history[key] for key in sorted(history)), *state]


def train_all(programs):
    return [train(program) for program in programs]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(3, 1, "mpi"), timeout_s=240 + 10 * COUNT)
def test_random_extensions():
    strategy = tfdist.HierarchicalStrategy()
    # Each layout takes one half of the programs.
    programs = drawn(SEED, COUNT)[strategy.size % 2 :: 2]
    references = plain_reference(("extensions", *programs), functools.partial(train_all, programs))
    differing = []
    refused = []
    for program, expected in zip(programs, references, strict=True):
        try:
            with strategy.scope():
                actual = train(program)
        except UnsupportedError as error:
            refused.append(f"{program}: {error}")
            continue
        pairs = zip(actual, expected, strict=True)
        if not all(np.allclose(mine, other, rtol=1e-3, atol=1e-5) for mine, other in pairs):
            differing.append(str(program))
    print(f"{len(programs)} programs, {len(differing)} differ, {len(refused)} refused", *refused)
    assert not differing, "\n".join(differing)
    assert len(refused) <= MAX_REFUSED * len(programs), "\n".join(refused)

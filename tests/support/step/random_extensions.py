"""Random programs that put a user's functions into several of Keras's extension points."""

import random
from typing import NamedTuple

import keras
import numpy as np

from tests.step.extension_points import Behavior, BEHAVIORS, build, POINTS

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

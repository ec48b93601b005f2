"""Random programs that put a user's functions into several of Keras's extension points at once.

Each is equal to plain Keras, or refused by name. `make soak KIND=extensions` draws 500.
"""

import functools
import os

import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.step.random_extensions import drawn, MAX_REFUSED, train
from tfdist.errors import UnsupportedError

COUNT = int(os.environ.get("TFDIST_TEST_PROGRAMS", "12"))
SEED = int(os.environ.get("TFDIST_TEST_SEED", "0"))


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

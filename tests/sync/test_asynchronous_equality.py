"""With `max_staleness=0`, a program gets plain Keras's weights and logs, or is refused by name.

`make soak KIND=asynchronous` trains 200 random programs, and prints the counts.
"""

import functools
import os

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.step import random_extensions
from tests.support.sync import stateful
from tfdist.errors import UnsupportedError
from tfdist.sync import Asynchronous

if keras.__version__ < "3":
    pytest.skip("`Asynchronous` needs Keras 3", allow_module_level=True)

pytestmark = pytest.mark.slow
COUNT = int(os.environ.get("TFDIST_TEST_PROGRAMS", "12"))
SEED = int(os.environ.get("TFDIST_TEST_SEED", "0"))
THREE = Layout(3, 1, "mpi")


def compare(label, programs, train):
    """Returns the errors of the refused programs, by program."""
    strategy = tfdist.HierarchicalStrategy(sync=Asynchronous(max_staleness=0))
    references = plain_reference((label, *programs), lambda: [train(one) for one in programs])
    differing = []
    errors = {}
    for program, expected in zip(programs, references, strict=True):
        try:
            with strategy.scope():
                actual = train(program)
        except UnsupportedError as error:
            errors[program] = error
            continue
        pairs = zip(actual, expected, strict=True)
        if not all(np.allclose(mine, other, rtol=1e-3, atol=1e-5) for mine, other in pairs):
            differing.append(str(program))
    if strategy.is_chief:
        print(f"{len(programs)} {label}, {len(differing)} differ, {len(errors)} refused")
        for program, error in errors.items():
            print(program, error.received)
    assert not differing, "\n".join(differing)
    return errors


def test_no_layer_with_state_is_left_out():
    assert not stateful.other_layers_with_state()


@on_ranks(THREE, timeout_s=900)
def test_layers_with_weights():
    errors = compare("layers with weights", sorted(stateful.LAYERS), stateful.train_layer)
    assert errors.keys() == {"SpectralNormalization", "renorm"} & stateful.LAYERS.keys()
    assert all("layer" in error.received for error in errors.values())


@pytest.mark.sweep
@on_ranks(THREE, timeout_s=900)
def test_random_layers_count_their_draws():
    """Each rank draws numbers of its own, so only the generators' states can be equal."""
    train = functools.partial(stateful.train_layer, returns_seeds=True)
    assert not compare("random layers", sorted(stateful.RANDOM_LAYERS), train)


@on_ranks(THREE, timeout_s=900)
def test_metrics():
    assert not compare("metrics", stateful.metric_names(), stateful.train_metric)


@on_ranks(THREE, timeout_s=240 + 10 * COUNT)
def test_random_programs():
    errors = compare("programs", random_extensions.drawn(SEED, COUNT), random_extensions.train)
    assert len(errors) < COUNT
    assert all(error.received for error in errors.values())

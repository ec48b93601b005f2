"""Every patch of Keras and TensorFlow has a reason, can be undone, and is installed again by the
next strategy.
"""

import inspect
import sys

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.steps import X, Y
from tests.support.training import dense
from tfdist._compat import patches


class OwnCall(keras.losses.Loss):
    """Patched when a model first runs with it."""

    def __call__(self, y, p, sample_weight=None):
        return tf.reduce_max((y - p) ** 2)


class CustomStep(keras.Sequential):
    """Has the optimizer classes patched when its step is traced."""

    def train_step(self, data):
        return super().train_step(data)


def define_metric():
    """A metric class, which is patched as it is defined."""

    class Errors(keras.metrics.MeanAbsoluteError):
        def update_state(self, y_true, y_pred, sample_weight=None):
            return super().update_state(y_true, y_pred, sample_weight)

    return Errors


def train():
    model = CustomStep([keras.Input((4,)), dense(2, 1)])
    model.compile(
        keras.optimizers.SGD(0.1, clipnorm=0.5), OwnCall(), metrics=[define_metric()(name="errors")]
    )
    # Unequal shards.
    history = model.fit(X, Y, batch_size=9, epochs=2, shuffle=False, verbose=0).history
    return np.concatenate([*map(np.ravel, model.get_weights()), history["loss"], history["errors"]])


def callables():
    """The functions, classes and descriptors of the modules and classes of Keras and TensorFlow, by
    owner and name.
    """
    modules = [
        module
        for name, module in list(sys.modules.items())
        if name.partition(".")[0] in ("keras", "tensorflow")
    ]
    classes = [
        value
        for module in modules
        for value in list(vars(module).values())
        if issubclass(type(value), type)
    ]
    owners = {id(owner): owner for owner in (*modules, *classes, OwnCall)}
    return {
        (owner, name): value
        for owner in owners.values()
        for name, value in list(vars(owner).items())
        if callable(value) or hasattr(type(value), "__get__")
    }


def is_of_tfdist(value):
    code = getattr(value, "__code__", None) if inspect.isfunction(value) else None
    return (
        code.co_filename.startswith(tfdist.__path__[0])
        if code
        else type(value).__module__.startswith("tfdist.")
    )


def undo_all():
    for patch in reversed(patches.PATCHES):
        patch.undo()


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_patches_are_undone_and_installed_again():
    undo_all()
    expected = plain_reference("without patches", train)
    np.testing.assert_allclose(train(), expected, atol=1e-6)
    before = callables()
    with tfdist.HierarchicalStrategy().scope():
        np.testing.assert_allclose(train(), expected, atol=1e-5)
    layer = dense(2, 1)
    metric = define_metric()
    installed = {patch.name for patch in patches.PATCHES if patch._originals}
    targets = {(owner, name) for patch in patches.PATCHES for owner, name, _ in patch._originals}
    assert {(keras.Model, "fit"), (OwnCall, "__call__"), (metric, "update_state")} <= targets

    undo_all()
    after = callables()
    assert [key for key, value in before.items() if after.get(key) is not value] == []
    assert [
        key for key in after.keys() - before.keys() if key in targets or is_of_tfdist(after[key])
    ] == []
    assert not is_of_tfdist(metric.update_state)
    np.testing.assert_allclose(train(), expected, atol=1e-6)
    assert layer(X).shape == Y.shape  # created while patched
    assert layer.losses == []

    with tfdist.HierarchicalStrategy().scope():
        np.testing.assert_allclose(train(), expected, atol=1e-5)
    assert {patch.name for patch in patches.PATCHES if patch._originals} == installed

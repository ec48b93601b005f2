"""The user's code gives one process's result, wherever Keras lets it into a step."""

import functools
import inspect

import keras
import numpy as np
import pytest

import tfdist
from tests.step import extension_points
from tests.step.extension_points import BEHAVIORS, KERAS_3, POINTS
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tfdist._compat.model_code import holds_user_code, reads_gradients

OPTIMIZER_POINTS = [name for name in POINTS if "optimizer" in name]
OUTSIDE_STEPS = ()
DECISIONS = {
    "Operation": ("layer_call", "lambda_layer", "activation", "compute_loss"),
    "Regularizer": ("activity_regularizer", "weight_regularizer"),
    "Constraint": ("constraint",),
    "DTypePolicy": ("dtype_policy",),
    "Loss": ("loss_function", "loss_call", "loss_dunder_call"),
    "Metric": ("metric_function", "metric_update_state"),
    "LearningRateSchedule": ("schedule",),
    "BaseOptimizer": OPTIMIZER_POINTS,
    # A layer that holds a subclass's object counts as the user's code, as for "dtype_policy".
    "Quantizer": ("dtype_policy",),
    "QuantizationConfig": ("dtype_policy",),
    "DistillationLoss": ("dtype_policy",),
    "Variable": ("dtype_policy",),
    "Callback": OUTSIDE_STEPS,
    "Distribution": OUTSIDE_STEPS,
    "SKLBase": OUTSIDE_STEPS,
    "TFExportArchive": OUTSIDE_STEPS,
    "name_scope": OUTSIDE_STEPS,
    "Initializer": OUTSIDE_STEPS,
}
"""For each base class of Keras, the programs that cover it."""


def check(names, behaviors):
    for name in names:
        for behavior in behaviors:
            train = functools.partial(extension_points.train, name, behavior)
            expected = plain_reference(("extension point", name, behavior), train)
            for ours, theirs in zip(train(), expected, strict=True):
                np.testing.assert_allclose(ours, theirs, 1e-4, 1e-5, err_msg=f"{name}, {behavior}")


@pytest.mark.essential
@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "mpi"))
def test_an_optimizer_clips_the_gradient_of_the_global_batch():
    tfdist.distribute()
    check(["optimizer_apply_gradients", "optimizer_clip_gradients"], ["clip"])


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_each_extension_point_keeps_a_running_value():
    tfdist.distribute()
    check(POINTS, ["running"])


@pytest.mark.slow
@pytest.mark.sweep
@on_ranks(Layout(3, 1, "mpi"), timeout_s=1800)
def test_each_extension_point_with_each_behavior():
    tfdist.distribute()
    check(POINTS, BEHAVIORS)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_sharded_optimizer_clips_the_gradient_of_the_global_batch():
    tfdist.distribute(shard_optimizer=True)
    check(["optimizer_apply_gradients", "optimizer_clip_gradients"], ["clip"])


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2's optimizers do not accumulate")
@on_ranks(Layout(2, 1, "mpi"))
def test_a_custom_optimizer_accumulates_in_a_step_on_shards():
    tfdist.distribute(loss_reduction="mean")
    check(["optimizer_that_accumulates"], ["capture"])


@pytest.mark.skipif(not KERAS_3, reason="Keras 2 gains no classes")
def test_each_base_class_of_keras_has_a_decision():
    bases = set()
    for _, module in inspect.getmembers(keras, inspect.ismodule):
        modules = [module, *dict(inspect.getmembers(module, inspect.ismodule)).values()]
        for namespace in modules:
            if not namespace.__name__.startswith("keras.") or ".src" in namespace.__name__:
                continue
            for _, cls in inspect.getmembers(namespace, inspect.isclass):
                parents = [base.__name__ for base in cls.__mro__ if "keras" in base.__module__]
                # A class is meant to be extended if Keras itself does so.
                if len(parents) > 1 and not DECISIONS.keys() & set(parents):
                    bases.add(parents[-1])
    assert not bases
    assert {name for names in DECISIONS.values() for name in names} <= POINTS.keys()


@pytest.mark.every_stack
def test_any_overridden_method_counts_unless_it_is_known_to_be_safe():
    def subclass(name):
        return type("Custom", (keras.optimizers.SGD,), {name: lambda *_: None})()

    assert not reads_gradients(keras.optimizers.Adam())
    for name in ("update_step", "get_config", "a_helper_of_its_own"):
        assert not reads_gradients(subclass(name)), name
    for name in ("apply_gradients", "_clip_gradients", "_apply_weight_decay"):
        assert reads_gradients(subclass(name)), name

    for name in ("compute_mask", "add_loss", "get_config"):
        layer = keras.layers.Dense(1, kernel_initializer=lambda shape, dtype: None)
        assert not holds_user_code(layer)
        setattr(layer, name, functools.partial(print))
        assert holds_user_code(layer), name

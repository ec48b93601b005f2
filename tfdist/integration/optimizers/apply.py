"""The one wrapper of the method by which optimizers apply gradients.

What it does depends on where the optimizer is called:

```
in the trace of the global batch     the call is recorded, and each replica makes it later
in a replica                         the state is built on first use; if Keras would pass the
                                     gradients to a method of the user's, they are reduced first
outside of a step                    this rank updates its weights alone
```

Keras's own method then asks for the all-reduce, which is in `reduction.py`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import needs_reduced_gradients
from tfdist._compat.optimizers.applying import given_reduced, is_given_reduced
from tfdist._compat.optimizers.interception import (
    applying_classes,
    intercepted,
    name_of_apply,
    result_of_apply,
    unconverted,
    Update,
)
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.patches import Patch, patch, WrapperInfo
from tfdist.graph.user_code import is_library_module
from tfdist.integration.optimizers.accumulation import accumulates_reduced
from tfdist.integration.optimizers.reduction import all_reduce_gradients
from tfdist.integration.outside.optimizers import apply_anywhere
from tfdist.step.global_batch.optimizer_call import defer_update
from tfdist.step.global_batch.replica_api import is_only_replica, with_whole_batch
from tfdist.step.global_batch.tracing import is_tracing_globally
from tfdist.step.refusals import written_for_replicas
from tfdist.step.replicas import current_step, in_replica, step_context


@patch(
    "In a strategy's scope, Keras's optimizers work only inside of replicas, and they have no hook "
    "for deferring the update of a step that is traced on the global batch.",
    targets={
        "keras.optimizers.Optimizer": ["apply", "apply_gradients"],
        "keras.optimizers.LossScaleOptimizer": ["apply"],
        "keras.optimizers.legacy.Optimizer": ["apply_gradients"],
        "keras.src.mixed_precision.loss_scale_optimizer.LossScaleOptimizer": ["apply_gradients"],
        "keras.src.mixed_precision.loss_scale_optimizer.LossScaleOptimizerV3": ["apply_gradients"],
    },
)
def patch_apply(patch: Patch) -> None:
    """Wraps the method that applies gradients in Keras's own optimizer classes."""
    name = name_of_apply()
    for cls in applying_classes():
        patch.set(cls, name, distributed_apply(getattr(cls, name)))


def distributed_apply(method: Callable[..., object]) -> Callable[..., object]:
    """Decorates an `apply` or `apply_gradients` that updates the variables itself."""
    return unconverted(_wrapped(method, is_override=False))


def patch_overrides() -> None:
    """Extends `patch_apply` to the subclasses defined so far that override the method.

    An override eventually calls the method of Keras or of another optimizer. That method already
    builds the state and works outside of steps, so the override needs neither. But a library's
    override must itself run in the replicas, and not in the trace of the global batch.
    """
    name = name_of_apply()
    pending = applying_classes()
    while pending:
        cls = pending.pop()
        pending += type.__subclasses__(cls)
        if name in vars(cls) and not WrapperInfo(getattr(cls, name)).is_patched:
            patch_apply.set(cls, name, _wrapped(getattr(cls, name), is_override=True))


def _wrapped(method: Callable[..., object], *, is_override: bool) -> Callable[..., object]:
    # A user's override is written for the gradients of the global batch, so it is traced with them.
    module = method.__module__
    is_built_in = is_library_module(module) or module.startswith("tensorflow_addons")

    def apply(update: Update) -> object:
        finish = update.apply if is_override else functools.partial(apply_anywhere, update)
        if not is_override and needs_reduced_gradients(update.optimizer):
            finish = functools.partial(_reducing_first, update, finish)
        if not is_built_in:
            return finish(update.gradients)
        if update.is_reduced and is_only_replica():
            # The step's own all-reduce has returned its argument.
            finish = functools.partial(_after_all_reduce, update, finish)
        if is_tracing_globally():
            _defer(update, finish)
            return result_of_apply(update.optimizer)
        if in_replica() and (step := step_context().step) is not None and step.is_run_by_script:
            step_context().refuse_unless_for_replicas(
                "the script passes it to strategy.run, although the model has a step of its own"
            )
        with with_whole_batch(False):
            return finish(update.gradients)

    wrapper = intercepted(method, apply)
    WrapperInfo(wrapper).is_patched = True
    return wrapper


def _reducing_first(
    update: Update, apply: Callable[[list[tf.Tensor]], object], gradients: list[tf.Tensor]
) -> object:
    """All-reduces a replica's gradients, and then applies them.

    This is a collective: every replica must call it.
    """
    optimizer = update.optimizer
    strategy = tf.distribute.get_strategy()
    step = step_context().step if in_replica() else None
    # A script that calls `strategy.run` has written its optimizer for replicas too.
    is_for_one_process = step is not None and (step.is_keras_step or step.has_global_batch)
    if not is_for_one_process or strategy.pipelined or is_given_reduced(optimizer):
        return apply(gradients)
    if optimizer.gradient_accumulation_steps and not accumulates_reduced(optimizer, strategy):
        return apply(gradients)
    reduced = _all_reduced(update, gradients)
    with given_reduced(optimizer):
        return apply(reduced)


def _after_all_reduce(
    update: Update, apply: Callable[[list[tf.Tensor]], object], gradients: list[tf.Tensor]
) -> object:
    return apply(_all_reduced(update, gradients))


def _all_reduced(update: Update, gradients: list[tf.Tensor]) -> list[tf.Tensor]:
    present = [index for index, gradient in enumerate(gradients) if gradient is not None]
    totals = all_reduce_gradients(
        [gradients[index] for index in present], [update.variables[index] for index in present]
    )
    reduced = dict(zip(present, totals, strict=True))
    return [reduced.get(index) for index in range(len(gradients))]


@tf.autograph.experimental.do_not_convert
def _defer(update: Update, apply: Callable[[list[tf.Tensor]], object]) -> None:
    if _sees_layers(update.optimizer):
        raise written_for_replicas(
            current_step().name,
            "applies KFAC, which reads each replica's layers",
            "Use another optimizer",
        )
    defer_update(apply, update.gradients)


def _sees_layers(optimizer: keras.optimizers.Optimizer) -> bool:
    """Returns whether an optimizer, or one inside it, reads the tensors of layers, as K-FAC does.

    Only a replica's trace has these tensors.
    """
    return any(getattr(inner, "sees_layers", False) for inner in nested(optimizer))

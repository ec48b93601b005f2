"""What differs between releases of Keras 3, from the oldest supported one on.

Under our strategy, the patches here give an older Keras the internals of the newest, so the rest of
the package is written for one version. They never change what Keras computes: the result to match
is that of one process on the installed version.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from types import FunctionType

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.versions import is_before
from tfdist.errors import UnsupportedError
from tfdist.graph.read_order import tensors_in_this_graph

# The key in Keras's global state, for which it has a constant since 3.13.
GLOBAL_SEED_GENERATOR = "global_seed_generator"


def keras_3_before(version: str) -> bool:
    """Returns whether Keras 3 is in use, and older than a minor version such as "3.10"."""
    return bool(KERAS_3) and is_before(keras.__version__, version)


def check_input(data: object) -> None:
    """Raises an `UnsupportedError` for an input of `fit` that only a newer Keras can read."""
    is_grain = any(cls.__module__.startswith("grain.") for cls in type(data).__mro__)
    if is_grain and keras_3_before("3.11"):
        raise UnsupportedError(
            "A Grain dataset or loader needs Keras 3.11 or later: pip install 'keras>=3.11'.",
            keras=keras.__version__,
        )


def last_step(batch: int, model: keras.Model) -> int:
    """Returns the last step of an execution, given the argument of `on_train_batch_end`.

    Before Keras 3.11, that argument is the first step.
    """
    if keras_3_before("3.11"):
        return batch + int(getattr(model, "steps_per_execution", 1)) - 1
    return batch


def wait_for_callbacks(callbacks: keras.callbacks.CallbackList | None) -> None:
    """Waits for the calls of `on_train_batch_end` that Keras 3 runs in other threads."""
    # Keras 3.12 renamed the method.
    for name in ("_flush_futures", "_clear_futures"):
        if hasattr(callbacks, name):
            getattr(callbacks, name)()


def sums_activity_penalties() -> bool:
    """Returns whether Keras leaves an activity penalty undivided by the batch size."""
    return keras_3_before("3.14")


def count_replaced_update(optimizer: keras.optimizers.Optimizer) -> None:
    """Increments the optimizer's step counter for a step that bypassed `_backend_apply_gradients`.

    Only Keras before 3.10 counts steps in that method, so with other releases this does nothing.
    """
    if keras_3_before("3.10"):
        optimizer._iterations.assign_add(1)


def patch_older_keras() -> None:
    """Installs the patches that this release of Keras needs; call it before all other patches."""
    if keras_3_before("3.10"):
        _patch_metric_variables()
    if keras_3_before("3.16"):
        _patch_batch_reads()


def _is_ours(strategy: tf.distribute.Strategy) -> bool:
    # `comm.process_group.is_ours` is in a higher layer.
    return hasattr(strategy.extended, "group")


@patch(
    "Before Keras 3.10 metric state is mirrored, so each update would be a collective.",
    targets={"keras.metrics.Metric": ["add_variable"], "keras.Variable": ["_initialize"]},
)
def _patch_metric_variables(patch: Patch) -> None:
    """Creates the variables of metrics as sync-on-read."""
    add = keras.metrics.Metric.add_variable
    initialize = keras.Variable._initialize

    @functools.wraps(add)
    def add_variable(self: keras.metrics.Metric, *args: object, **kwargs: object) -> keras.Variable:
        with _syncing_on_read():
            variable = add(self, *args, **kwargs)
        # During a symbolic build, Keras defers the creation of TensorFlow's variable.
        VariableInfo(variable).is_metric_state = True
        return variable

    def initialize_variable(self: keras.Variable, value: object) -> None:
        is_metric_state = VariableInfo(self).is_metric_state
        with _syncing_on_read() if is_metric_state else contextlib.nullcontext():
            initialize(self, value)

    patch.set(keras.metrics.Metric, "add_variable", add_variable)
    patch.set(keras.Variable, "_initialize", initialize_variable)


def _syncing_on_read() -> contextlib.AbstractContextManager[None]:
    def create(next_creator: Callable[..., tf.Variable], **kwargs: object) -> tf.Variable:
        if _is_ours(tf.distribute.get_strategy()):
            kwargs["synchronization"] = tf.VariableSynchronization.ON_READ
        return next_creator(**kwargs)

    return tf.variable_creator_scope(create)


def step_wrapper() -> Callable[..., Callable[[object], object]] | None:
    """Returns `Model._autoconvert_optionals`, or before Keras 3.12 a method that does nothing."""
    if keras_3_before("3.12"):
        return lambda _, step: step
    return getattr(keras.Model, "_autoconvert_optionals", None)


def _wrap_step(model: keras.Model, run_steps: FunctionType) -> None:
    """Passes the function of one step through `_autoconvert_optionals`, as Keras 3.12 does."""
    # Keras's loops over steps all share this variable.
    cells = dict(zip(run_steps.__code__.co_freevars, run_steps.__closure__ or (), strict=True))
    cell = cells["one_step_on_data"]
    cell.cell_contents = model._autoconvert_optionals(cell.cell_contents)


@patch(
    "Before Keras 3.16 a step reads its batch inside the graph, so it can neither be traced for "
    "the size of a batch nor be repeated without XLA. Before 3.12 no method can wrap it.",
    targets={"keras.Model": ["_make_function"]},
)
def _patch_batch_reads(patch: Patch) -> None:
    """Reads the batch of a single step before calling its graph, as Keras 3.16 does."""
    make = keras.Model._make_function

    def make_function(
        self: keras.Model, step_function: Callable[..., object]
    ) -> Callable[[object], object]:
        run_steps = make(self, step_function)
        if keras_3_before("3.12"):
            _wrap_step(self, run_steps)
        if not _is_ours(self.distribute_strategy):
            return run_steps

        def function(iterator: object) -> object:
            is_single_step = self.steps_per_execution == 1 and tf.executing_eagerly()
            if not is_single_step:
                return run_steps(iterator)
            if isinstance(iterator, tf.data.Iterator | tf.distribute.DistributedIterator):
                return run_steps([next(iterator)])
            return run_steps(iterator)

        return function

    patch.set(keras.Model, "_make_function", make_function)


def complete_loss_scale(cls: type[keras.optimizers.Optimizer]) -> None:
    """Gives our subclass of `LossScaleOptimizer` what Keras's own class gained later.

    Since 3.9, Keras's class reports the step count of the inner optimizer. Since 3.12 it lists the
    trainable variables, and its config omits the base optimizer's options, which have no effect on
    it.
    """
    if keras_3_before("3.9"):
        cls.iterations = property(lambda self: self.inner_optimizer.iterations)
    if keras_3_before("3.12"):
        cls._trainable_variables = property(_inner_variables, lambda *_: None)
        cls.get_config = _loss_scale_config


def _inner_variables(optimizer: keras.optimizers.Optimizer) -> list[keras.Variable]:
    return optimizer.inner_optimizer._trainable_variables


def _loss_scale_config(optimizer: keras.optimizers.Optimizer) -> dict[str, object]:
    config = keras.optimizers.LossScaleOptimizer.get_config(optimizer)
    names = ("name", "inner_optimizer", "initial_scale", "dynamic_growth_steps")
    return {name: config[name] for name in names}


def after_batch(values: object) -> contextlib.AbstractContextManager[object]:
    """Returns a context whose operations wait for tensors that are computed from the batch.

    Optimizers need this context, since they may run without tfdist's iterator.
    """
    may_fail = tf.inside_function() and is_before(keras.__version__, "3.16")
    if may_fail:
        return tf.control_dependencies(tensors_in_this_graph(values))
    return contextlib.nullcontext()

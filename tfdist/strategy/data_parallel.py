"""The decorator for hand-written training steps."""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable
from typing import cast, TypeVar

import tensorflow as tf
from tensorflow.python.eager import record

from tfdist._compat.unsupported import check_keras_package
from tfdist.comm.process_group import is_ours
from tfdist.errors import UsageError
from tfdist.integration.tracebacks import filter_traceback

_Step = TypeVar("_Step", bound=Callable[..., object])


def data_parallel(step: _Step) -> _Step:
    """Distributes a step that is written for one process; use it in place of `tf.function`.

    Call the step on all ranks, with the same global batch. Its tensor arguments are sharded along
    axis 0, and it returns on every rank what one process would get. It needs no `strategy.run` and
    no scaling of the loss. Without `tfdist.distribute`, it is a `tf.function`.

    Args:
        step: A function or method. To compile it with XLA, pass a `tf.function` that has
            `jit_compile=True`.

    Returns:
        The distributed step.

    Raises:
        UnsupportedStepError: When it is called, if the step is written for replicas.
        UsageError: When it is called with the elements of a distributed dataset, or under a tape.

    Example:
        >>> strategy = tfdist.distribute()
        >>> model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        >>> optimizer = keras.optimizers.Adam()
        >>> @tfdist.data_parallel
        ... def train_step(x, y):
        ...     with tf.GradientTape() as tape:
        ...         loss = tf.reduce_mean(tf.square(model(x, training=True) - y))
        ...     weights = model.trainable_weights
        ...     optimizer.apply_gradients(zip(tape.gradient(loss, weights), weights))
        ...     return loss
        >>> float(train_step(tf.zeros((8, 1)), tf.ones((8, 1))))
        1.0
        >>> tf.distribute.experimental_set_strategy(None)
    """
    plain = step if hasattr(step, "python_function") else tf.function(step)
    # A `tf.function` may create variables only once, so each owner of a method needs its own.
    by_owner: weakref.WeakKeyDictionary[object, Callable[..., object]] = weakref.WeakKeyDictionary()
    name = getattr(step, "__name__", "")

    @functools.wraps(step, updated=())
    @tf.autograph.experimental.do_not_convert
    @filter_traceback
    def distributed(*args: object, **kwargs: object) -> object:
        strategy = tf.distribute.get_strategy()
        is_method = bool(args) and getattr(type(args[0]), name, None) is distributed
        function: tf.types.experimental.PolymorphicFunction = plain
        if is_method:
            function = plain.__get__(args[0], type(args[0]))
            args = args[1:]
        if not is_ours(strategy) or not tf.distribute.in_cross_replica_context():
            return function(*args, **kwargs)

        _check_global(args, kwargs)
        if function.input_signature is not None:  # it describes positional arguments
            args = inspect.signature(function.python_function).bind(*args, **kwargs).args
            kwargs = {}
        owner = function if is_method else strategy
        if owner not in by_owner:
            by_owner[owner] = _traced(function, name)
        traced = by_owner[owner]
        if tf.config.functions_run_eagerly():  # only a graph can be partitioned
            traced = traced.get_concrete_function(*args, **kwargs)  # type: ignore[attr-defined]
        try:
            return traced(*args, **kwargs)
        except tf.errors.OpError as error:
            mismatch = strategy.extended.group.mismatch_in(error.message)
            if mismatch is None:
                raise
            raise mismatch.with_traceback(None) from None

    return cast(_Step, distributed)


def _check_global(args: object, kwargs: object) -> None:
    if record.could_possibly_record():
        raise UsageError(
            "A tfdist.data_parallel step cannot be differentiated from outside. Move the "
            "GradientTape and the optimizer into it.",
            is_recording=True,
        )
    for value in tf.nest.flatten((args, kwargs)):
        if isinstance(value, tf.distribute.DistributedValues) and not isinstance(
            value, tf.Variable
        ):
            raise UsageError(
                "A tfdist.data_parallel step takes the global batch: iterate over the dataset "
                "itself, without experimental_distribute_dataset.",
                argument=type(value).__name__,
            )


def _traced(
    function: tf.types.experimental.PolymorphicFunction, name: str
) -> tf.types.experimental.PolymorphicFunction:
    """Returns a `tf.function` with the same options that runs the step under the strategy."""
    check_keras_package()
    autograph = tf.__internal__.autograph
    python_function = function.python_function
    jit = bool(function._jit_compile)

    def run(*args: object, **kwargs: object) -> object:
        converted = autograph.tf_convert(python_function, autograph.control_status_ctx())
        return tf.distribute.get_strategy().extended.run_global(converted, name, args, kwargs, jit)

    run.autograph_info__ = None  # type: ignore[attr-defined]
    traced = function._clone(python_function=run)
    traced._jit_compile = None  # the runner compiles it, around its collectives
    return traced

"""Patches that make the state of metrics over all replicas equal that of one process.

How a metric is updated depends on its state:

- Sums over samples, built in or proved additive: each replica adds its own samples, and the copies
  are summed.
- A `Mean` or `Sum` that is given a reduced value: each replica adds its weighted part of the value.
- Anything else, such as a maximum, a `tf.Variable` or NumPy state: the global batch is gathered,
  and each process updates the metric once.
"""

from __future__ import annotations

import functools
import inspect
import threading
import weakref
from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import user_classes
from tfdist._compat.patches import Patch, patch, WrapperInfo
from tfdist._compat.variables import unwrap
from tfdist.graph.user_code import is_library_module
from tfdist.integration.losses.additive import is_additive
from tfdist.spmd.rules.keras_losses import is_per_sample_loss
from tfdist.step.global_batch.tracing import is_tracing_globally
from tfdist.step.replicas import (
    as_one_process,
    current_step,
    in_replica,
    step_context,
)

Update = Callable[..., object]


class _ReplicaState(threading.local):
    """The state of one replica, which is a thread."""

    outputs: object = None
    """The model's outputs, while Keras 3's compiled loss runs on them."""
    is_updating: bool = False


_thread = _ReplicaState()
# The proof traces a metric's update once more, which each replica and each retraced step would
# repeat.
_is_additive: weakref.WeakKeyDictionary[object, bool] = weakref.WeakKeyDictionary()


@patch(
    "Metric state is summed over replicas, which is right only for sums over samples; Keras has "
    "no hook around updates.",
    targets={"keras.metrics.Metric": ["update_state", "__init_subclass__"]},
)
def patch_metrics(patch: Patch) -> None:
    """Wraps `update_state` of all metric classes, also of those that are defined later."""
    base = keras.metrics.Metric
    patch.set(
        keras.metrics.Mean, "update_state", _weighting_scalars(keras.metrics.Mean.update_state)
    )
    inherited = vars(base).get("__init_subclass__")

    def patch_subclass(cls: type, /, **kwargs: object) -> None:
        if inherited:
            inherited.__get__(None, cls)(**kwargs)
        else:
            super(base, cls).__init_subclass__(**kwargs)
        _patch_class(cls)

    patch.set(base, "__init_subclass__", classmethod(patch_subclass))
    pending = [base]
    while pending:
        for subclass in type.__subclasses__(pending.pop(0)):
            _patch_class(subclass)
            pending.append(subclass)


def _patch_class(cls: type) -> None:
    method = inspect.getattr_static(cls, "update_state")
    is_container = cls.__module__.endswith("compile_utils") and is_library_module(cls.__module__)
    is_abstract = method is keras.metrics.Metric.update_state
    if not is_container and not is_abstract and not WrapperInfo(method).is_patched:
        patch_metrics.set(cls, "update_state", _distributing(method))


def following_outputs(call: Update) -> Update:
    """Wraps Keras 3's compiled loss to record the model's outputs while that loss runs.

    The only `Mean` metrics that the compiled loss updates are the per-output losses. So an update
    can tell from the recorded outputs that it is of such a loss.
    """

    @functools.wraps(call)
    def call_and_mark(
        self: object, y_true: object, y_pred: object, sample_weight: object = None
    ) -> object:
        before = _thread.outputs
        _thread.outputs = y_pred
        try:
            return call(self, y_true, y_pred, sample_weight)
        finally:
            _thread.outputs = before

    vars(call_and_mark)["autograph_info__"] = None
    return call_and_mark


def output_loss_weight(sample_weight: tf.Tensor | None) -> tf.Tensor | None:
    """Returns the weight for an update of a `Mean`: the number of samples, for a per-output loss.

    Keras itself counts the samples only if their number is static. For any other update, or if a
    weight is given, `sample_weight` is returned unchanged.
    """
    if sample_weight is None:
        for output in tf.nest.flatten(_thread.outputs):
            if tf.is_tensor(output) and output.shape.rank != 0:
                return tf.shape(output)[0]
    return sample_weight


def _weighting_scalars(original: Update) -> Update:
    """Wraps `Mean.update_state` to weight a scalar by the replica's share of the batch.

    Keras would count the scalar once per replica.
    """

    @functools.wraps(original)
    def update_state(
        self: keras.metrics.Mean, values: tf.Tensor, sample_weight: tf.Tensor | None = None
    ) -> object:
        if is_tracing_globally():
            sample_weight = output_loss_weight(sample_weight)
        elif in_replica() and tf.TensorShape(getattr(values, "shape", ())).rank == 0:
            if _thread.outputs is not None:
                # Keras counts samples only if the batch size is static.
                count = step_context().sample_count()
                sample_weight = tf.where(
                    count < 0, step_context().batch_share(), tf.cast(count, tf.float32)
                )
            elif sample_weight is None:
                share = step_context().batch_share()
                sample_weight = [share] * len(values) if isinstance(values, list | tuple) else share
        return original(self, values, sample_weight=sample_weight)

    return update_state


def _distributing(original: Update) -> Update:
    # A `tf.function` is traced once, and would keep one replica's view of the batch.
    function = getattr(original, "python_function", original)

    @functools.wraps(function)
    def update_state(self: keras.metrics.Metric, *args: object, **kwargs: object) -> object:
        autograph = tf.__internal__.autograph
        status = autograph.control_status_ctx()
        if function is not original and not tf.executing_eagerly():
            status = type(status)(type(status.status).ENABLED)
        converted = autograph.tf_convert(function, status, convert_by_default=False)
        if _thread.is_updating or not in_replica() or step_context().step is None:
            return converted(self, *args, **kwargs)
        _thread.is_updating = True
        try:
            return _update(self, functools.partial(converted, self), args, kwargs)
        finally:
            _thread.is_updating = False

    # Keras 2 converts `update_state` by AutoGraph: the user's code must be converted, and ours not.
    update_state.autograph_info__ = None  # type: ignore[attr-defined]
    WrapperInfo(update_state).is_patched = True
    update_state.__signature__ = inspect.signature(function)  # type: ignore[attr-defined]
    return update_state


def _update(
    metric: keras.metrics.Metric,
    update: Update,
    args: tuple[object, ...],
    kwargs: dict[str, object],
) -> object:
    if current_step().is_asynchronous:
        with as_one_process():
            return update(*args, **kwargs)
    is_builtin = _is_builtin(metric)
    if is_builtin and type(metric) in (keras.metrics.Mean, keras.metrics.Sum):
        values = args[0] if args else kwargs.get("values")
        is_scalar = isinstance(values, tf.Tensor) and values.shape.rank == 0
        if is_scalar and type(metric) is keras.metrics.Sum and not current_step().is_whole_batch:
            step_context().refuse_unless_for_replicas(
                f"the number that the metric {metric.name!r} adds may not be a sum over samples"
            )
        return update(*args, **kwargs)
    arguments = _Arguments(args, kwargs)
    samples = arguments.tensors(arguments.samples)
    is_per_sample = is_builtin
    if is_builtin and getattr(metric, "_fn", None) is not None:
        # The predictions are the second argument, or else the only one.
        prediction_rank = samples[:2][-1].shape.rank if samples else None
        is_per_sample = is_per_sample_loss(metric, prediction_rank)

    if is_per_sample or not samples:
        return arguments.call(update, samples)
    if _adds_sums(metric, update, arguments):
        with as_one_process():
            return arguments.call(update, samples)
    if not step_context().can_communicate():
        step_context().refuse_unless_for_replicas(
            f"the metric {metric.name!r} needs all samples, but is updated inside a branch, loop "
            "or nested tf.function"
        )
        return arguments.call(update, samples)
    _update_once(update, arguments)
    return None


def _is_builtin(metric: keras.metrics.Metric) -> bool:
    """Returns whether a metric's state is known to be summed over replicas.

    That holds if the metric has no code of the user's, and was created under the strategy.
    """
    function = getattr(metric, "_fn", None)
    is_plain = function is None or (
        inspect.isfunction(function) and is_library_module(function.__module__)
    )
    is_distributed = all(
        isinstance(unwrap(variable), tf.distribute.DistributedValues)
        for variable in metric.variables
    )
    return is_plain and is_distributed and not user_classes(metric)


class _Arguments:
    """The flattened arguments of `update_state`.

    Attributes:
        values: The arguments, followed by the Keras masks of the arguments that have a mask.
        samples: The indices of the `values` that have a batch axis.
    """

    def __init__(self, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        self._structure = (args, kwargs)
        flat = tf.nest.flatten(self._structure)
        self.values = [
            tf.constant(argument)
            if isinstance(argument, np.ndarray) and argument.ndim
            else argument
            for argument in flat
        ]
        masks = {
            index: getattr(argument, "_keras_mask", None)
            for index, argument in enumerate(self.values)
        }
        self._masked = [index for index, mask in masks.items() if mask is not None]
        self.values += [masks[index] for index in self._masked]
        self.samples = [
            index
            for index, argument in enumerate(self.values)
            if isinstance(argument, tf.Tensor | tf.RaggedTensor | tf.SparseTensor)
            and argument.shape.rank != 0
        ]

    def tensors(self, indices: list[int]) -> list[tf.Tensor]:
        return [self.values[index] for index in indices]

    def call(
        self, update: Update, tensors: list[tf.Tensor], indices: list[int] | None = None
    ) -> object:
        """Calls `update` with `tensors` in place of the values at `indices`.

        By default, `tensors` replace the values that have a batch axis.
        """
        if indices is None:
            indices = self.samples
        values = list(self.values)
        for index, tensor in zip(indices, tensors, strict=True):
            values[index] = tensor
        count = len(values) - len(self._masked)
        for index, mask in zip(self._masked, values[count:], strict=True):
            values[index]._keras_mask = mask
        args, kwargs = tf.nest.pack_sequence_as(self._structure, values[:count])
        return update(*args, **kwargs)


def _adds_sums(metric: keras.metrics.Metric, update: Update, arguments: _Arguments) -> bool:
    samples = arguments.tensors(arguments.samples)
    if (
        tf.executing_eagerly()
        or not samples
        or not all(isinstance(value, tf.Tensor) and value.shape.rank for value in samples)
    ):
        return False
    if metric not in _is_additive:
        with (
            as_one_process(),
            current_step().override(shards=None, written={}, assigned_weights={}),
        ):
            _is_additive[metric] = is_additive(
                lambda *tensors: arguments.call(update, list(tensors)), samples
            )
    return _is_additive[metric]


def _update_once(update: Update, arguments: _Arguments) -> None:
    """Updates a metric outside of the replicas, where its variables behave as in one process.

    This is a collective: every replica must call it.
    """
    indices = [
        index
        for index, value in enumerate(arguments.values)
        if isinstance(value, tf.Tensor) or index in arguments.samples
    ]

    def merged(strategy: tf.distribute.Strategy, *values: tf.Tensor) -> None:
        gathered = []
        for index, value in zip(indices, values, strict=True):
            copies = strategy.experimental_local_results(value)
            if index in arguments.samples:
                gathered.append(strategy.extended.group.all_gather_samples(copies))
            else:
                gathered.append(copies[0])
        with as_one_process():
            arguments.call(update, gathered, indices)

    local_values = []
    for index in indices:
        value = arguments.values[index]
        if index in arguments.samples:
            value = step_context().drop_dummy(value)
        local_values.append(value)
    tf.distribute.get_replica_context().merge_call(merged, args=tuple(local_values))

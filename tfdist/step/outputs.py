"""The publish phase: reduces what replicas return, and their metrics and statistics."""

import itertools
from collections.abc import Callable, Mapping
from typing import TypeAlias

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import has_custom_step
from tfdist._compat.variables import unwrap
from tfdist.comm.tensors import Copies, copies_of, Gradient, scale
from tfdist.state.placement import placement_of
from tfdist.step.context import StepContext
from tfdist.step.step import Step
from tfdist.xla.scopes import XlaInfo

AllReduce: TypeAlias = Callable[[list[Copies]], list[Gradient]]
StepResults: TypeAlias = tuple[object, dict[str, tf.Tensor]]
"""A pair: what the replicas return, and a custom step's logs as values of the global batch."""
_SUM = tf.VariableAggregation.SUM


def mean_outputs(
    outputs: object, context: StepContext, all_reduce: AllReduce
) -> dict[str, tf.Tensor]:
    """Averages the scalars that a custom step has returned over the global batch, by name.

    Keras 2 would add them up, and Keras 3 would weight all replicas equally.
    """
    if not isinstance(outputs, Mapping):
        return {}

    numbers = _numeric_scalars(outputs, context.group.active_world.num_local)
    if not numbers:
        return {}

    # Where gradients are summed, the replicas' losses add up to that of the batch.
    summed_ids: set[int] = set()
    if context.step is not None and not context.averages:
        summed_ids = {id(loss) for loss in context.step.losses}

    def weighted(copy: tf.Tensor, share: tf.Tensor) -> tf.Tensor:
        if id(copy) in summed_ids:
            return copy
        if not copy.dtype.is_floating:
            copy = tf.cast(copy, tf.float32)
        return scale(copy, share)

    terms: list[Copies] = []
    for copies in numbers.values():
        pairs = zip(copies, context.shares(), strict=True)
        terms.append([weighted(copy, share) for copy, share in pairs])

    means = {}
    for name, total in zip(numbers, all_reduce(terms), strict=True):
        dtype = numbers[name][0].dtype
        if dtype.is_floating:
            means[name] = total
        else:
            means[name] = tf.cast(tf.round(total), dtype)
    return means


def _numeric_scalars(outputs: Mapping[str, object], num_local: int) -> dict[str, list[tf.Tensor]]:
    """Returns the local replicas' copies of each output that is a float or integer scalar."""
    scalars = {}
    for name, value in outputs.items():
        if isinstance(value, Mapping):
            continue
        # A value that is not distributed is the same on all replicas.
        copies = [_number(copy) for copy in getattr(value, "values", [value] * num_local)]
        is_scalar = all(tf.is_tensor(copy) and copy.shape.rank == 0 for copy in copies)
        if is_scalar and (copies[0].dtype.is_floating or copies[0].dtype.is_integer):
            scalars[name] = copies
    return scalars


def _number(value: tf.Tensor | tf.Variable) -> tf.Tensor:
    """Converts a Keras 3 variable to a tensor, and an empty tensor to a scalar zero."""
    if isinstance(getattr(value, "dtype", None), str):
        value = tf.convert_to_tensor(unwrap(value))
    # Keras 3 returns a vector as the loss of a statically empty batch.
    if tf.is_tensor(value) and value.shape.num_elements() == 0:
        return tf.zeros([], value.dtype)
    return value


def pending_variables(step: Step, context: StepContext) -> tuple[list[tf.Variable], list[Copies]]:
    """Returns the updated metrics and statistics that can be reduced now, and this rank's terms."""
    # A branch may not be taken.
    if context.group.in_local_step or step.graph is not tf.compat.v1.get_default_graph():
        return [], []
    # Other steps than Keras's own may go on to use their replicas' statistics.
    are_final = (
        step.model is not None
        and type(step.model).train_step is keras.Model.train_step
        and not has_custom_step(step.model)
        and context.group.reduces_metrics
        and not context.group.compresses
    )
    variables = [
        variable
        for variable in step.written.values()
        if variable.aggregation == _SUM
        or (are_final and not variable.trainable and not placement_of(variable).is_sharded)
    ]
    return variables, [_weighted_copies(variable, context) for variable in variables]


def store_pending(step: Step, variables: list[tf.Variable], totals: list[tf.Tensor]) -> None:
    """Stores the sums of `pending_variables`, so that `publish_variables` skips them."""
    _store(step, variables, totals)
    for variable in variables:
        step.written.pop(id(variable), None)


def publish_variables(step: Step, context: StepContext, all_reduce: AllReduce) -> None:
    """Reduces the variables that replicas wrote separately: sums metrics, averages statistics."""
    # A variable that an optimizer also updates was only perturbed temporarily, as in
    # sharpness-aware minimization.
    step.written |= {
        key: variable for key, variable in step.assigned_weights.items() if key not in step.reduced
    }
    written = [
        variable
        for variable in step.written.values()
        if context.group.reduces_metrics or variable.aggregation != _SUM
    ]
    if not written:
        return
    totals = all_reduce([_weighted_copies(variable, context) for variable in written])
    _store(step, written, totals)


def _store(step: Step, variables: list[tf.Variable], totals: list[tf.Tensor]) -> None:
    for variable, value in zip(variables, totals, strict=True):
        if variable.aggregation == _SUM and variable.tfdist_total is None:
            step.totals[id(variable)] = value
            del step.written[id(variable)]
            continue
        if variable.aggregation == _SUM:
            if step.comparison is not None:
                step.comparison.metrics.add(variable, is_on_chief=step.moves_metrics_to_chief)
            if step.moves_metrics_to_chief:
                variable.distribute_total(value)
            else:
                variable.tfdist_total.assign(value)
            continue
        per_device = copies_of(value) or itertools.repeat(value)
        for copy, own in zip(variable.values, per_device, strict=False):
            with tf.device(copy.device):
                write = _last_write(copy)
                if write is None:
                    copy.assign(own)
                else:
                    write._update_input(1, own)


def _last_write(copy: tf.Variable) -> tf.Operation | None:
    """Returns a compiled step's assignment to a variable, if nothing depends on it yet.

    It can store the mean instead of the replica's value, which saves a kernel for each variable.
    """
    graph = tf.compat.v1.get_default_graph()
    if not XlaInfo.compiled_devices.is_set(graph):
        return None
    last = max(graph.capture(copy.handle).consumers(), key=lambda op: op._id, default=None)
    if last is None or last.type != "AssignVariableOp" or last._control_outputs:
        return None
    return last if last.inputs[1].shape == copy.shape else None


def _weighted_copies(variable: tf.Variable, context: StepContext) -> Copies:
    if variable.aggregation == _SUM:
        return [copy.read_value() for copy in variable.values]
    weights = context.shares()
    copies = []
    if context.group.in_local_step:  # the whole rank may be without samples
        weights = [weight + (1 - tf.add_n(weights)) / len(weights) for weight in weights]
    for copy, weight in zip(variable.values, weights, strict=True):
        with tf.device(copy.device):  # a replica without samples has weight 0, and may hold NaN
            write = _last_write(copy)
            value = copy.read_value() if write is None else write.inputs[1]
            copies.append(tf.math.multiply_no_nan(value, tf.cast(weight, copy.dtype)))
    return copies

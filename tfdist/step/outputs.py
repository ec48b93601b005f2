"""The publish phase: reduces what replicas return, and their metrics and statistics."""

import itertools
from collections.abc import Callable, Mapping
from typing import TypeAlias

import tensorflow as tf

from tfdist._compat.variables import unwrap
from tfdist.comm.tensors import Copies, copies_of, Gradient, scale
from tfdist.step.context import StepContext
from tfdist.step.step import Step

AllReduce: TypeAlias = Callable[[list[Copies]], list[Gradient]]
_SUM = tf.VariableAggregation.SUM


def mean_outputs(
    outputs: object, context: StepContext, all_reduce: AllReduce
) -> dict[str, tf.Tensor]:
    """The means over the global batch of the scalars that a custom step returned on each replica,
    by name.

    Keras 2 would add them up, and Keras 3 would weight all replicas equally.
    """
    if not isinstance(outputs, Mapping):
        return {}
    # A value that is not distributed is the same on all.
    num_local = context.group.active_world.num_local
    plain = {name: value for name, value in outputs.items() if not isinstance(value, Mapping)}
    copies = {
        name: list(map(_number, getattr(value, "values", [value] * num_local)))
        for name, value in plain.items()
    }
    scalars = {
        name: each
        for name, each in copies.items()
        if all(tf.is_tensor(v) and v.shape.rank == 0 for v in each)
    }
    numbers = {
        name: each
        for name, each in scalars.items()
        if each[0].dtype.is_floating or each[0].dtype.is_integer
    }
    if not numbers:
        return {}
    # Where gradients are summed, the replicas' losses add up to that of the batch.
    summed = (
        set() if context.averages else set(map(id, context.step.losses if context.step else ()))
    )

    def part(copy: tf.Tensor, share: tf.Tensor) -> tf.Tensor:
        return (
            copy
            if id(copy) in summed
            else scale(copy if copy.dtype.is_floating else tf.cast(copy, tf.float32), share)
        )

    parts = [
        [part(*pair) for pair in zip(each, context.shares(), strict=True)]
        for each in numbers.values()
    ]
    totals = zip(numbers.items(), all_reduce(parts), strict=True)
    return {
        name: total if each[0].dtype.is_floating else tf.cast(tf.round(total), each[0].dtype)
        for (name, each), total in totals
    }


def _number(value: tf.Tensor | tf.Variable) -> tf.Tensor:
    """Keras 3 returns a vector as the loss of a statically empty batch, and its variables are not
    tensors.
    """
    value = (
        tf.convert_to_tensor(unwrap(value))
        if isinstance(getattr(value, "dtype", None), str)
        else value
    )
    return (
        tf.zeros([], value.dtype)
        if tf.is_tensor(value) and value.shape.num_elements() == 0
        else value
    )


def pending_metrics(step: Step, context: StepContext) -> tuple[list[tf.Variable], list[Copies]]:
    """The variables of metrics that replicas have updated so far and that may be reduced now, with
    this rank's values.
    """
    # A branch may not be taken.
    if context.group.is_isolated or step.graph is not tf.compat.v1.get_default_graph():
        return [], []
    variables = [variable for variable in step.written.values() if variable.aggregation == _SUM]
    # As many copies as gradients.
    return variables, [[copy.read_value() for copy in variable.values] for variable in variables]


def store_metrics(step: Step, variables: list[tf.Variable], totals: list[tf.Tensor]) -> None:
    """Takes their sums over all ranks, so that `publish_variables` need not reduce them."""
    for variable, total in zip(variables, totals, strict=True):
        variable.tfdist_total.assign(total)
        del step.written[id(variable)]


def publish_variables(step: Step, context: StepContext, all_reduce: AllReduce) -> None:
    """Reduces the variables that replicas wrote separately: metrics are summed, statistics
    averaged.
    """
    # A variable that an optimizer also updates was only perturbed temporarily, as in
    # sharpness-aware minimization.
    step.written |= {
        key: variable for key, variable in step.assigned_weights.items() if key not in step.reduced
    }
    written = [
        v
        for v in step.written.values()
        if context.group.active_world.has_peers or v.aggregation != _SUM
    ]
    if not written:
        return
    totals = all_reduce([_weighted_copies(variable, context) for variable in written])
    for variable, value in zip(written, totals, strict=True):
        if variable.aggregation == _SUM:
            variable.tfdist_total.assign(value)
            continue
        for copy, own in zip(
            variable.values, copies_of(value) or itertools.repeat(value), strict=False
        ):
            with tf.device(copy.device):
                copy.assign(own)


def _weighted_copies(variable: tf.Variable, context: StepContext) -> Copies:
    if variable.aggregation == _SUM:
        return [copy.read_value() for copy in variable.values]
    weights = context.shares()
    copies = []
    if context.group.is_isolated:  # the whole rank may be without samples
        weights = [weight + (1 - tf.add_n(weights)) / len(weights) for weight in weights]
    for copy, weight in zip(variable.values, weights, strict=True):
        with tf.device(copy.device):  # a replica without samples has weight 0, and may hold NaN
            copies.append(tf.math.multiply_no_nan(copy.read_value(), tf.cast(weight, copy.dtype)))
    return copies

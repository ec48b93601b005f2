"""Propagates the dependence on the batch through one operation.

Some inputs must first be converted to their single-process values.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Protocol

import tensorflow as tf

from tfdist.errors import UnsupportedStepError
from tfdist.graph.op_types import (
    CASTS,
    CONTROL_FLOW,
)
from tfdist.per_replica.dataflow import axes, sizes
from tfdist.per_replica.dataflow.assumptions import DECLARED, warning_about
from tfdist.per_replica.dataflow.conversions import CannotConvertError, Conversions, multiply, Value
from tfdist.per_replica.dataflow.dependence import Dependence, Form, OVERRIDE, REDUCED, unknown
from tfdist.per_replica.dataflow.flow import Effect, Flow
from tfdist.per_replica.dataflow.operations import is_row_ids, Operation
from tfdist.per_replica.dataflow.sources import Sources

_RANDOM = ("Random", "TruncatedNormal", "Multinomial")
# The scopes in which TensorFlow lays out a ragged or repeated tensor.
_LAYOUTS = ("Repeat", "Ragged", "bincount")
# For each sum into bins: the inputs that choose the bins, and that decide their number.
_BINS = {
    "Bincount": (0, 1),
    "DenseBincount": (0, 1),
    "ScatterNd": (0, 2),
    "TensorScatterAdd": (1, 0),
    "UnsortedSegmentSum": (1, 2),
}
_FORMS = {Effect.MAXIMUM: Form.MAXIMUM, Effect.MINIMUM: Form.MINIMUM}
# The operations that pass a sum or mean on unchanged, or multiplied.
_PRODUCTS = frozenset("BatchMatMul BatchMatMulV2 BatchMatMulV3 Einsum MatMul Mul MulNoNan".split())
_QUOTIENTS = frozenset("Div DivNoNan RealDiv".split())
_SUMS = frozenset("Add AddN AddV2 BiasAdd Pack Sub".split())
_OF_FIRST = frozenset(
    (
        "BroadcastTo CheckNumerics CheckNumericsV2 DiagPart EnsureShape ExpandDims GatherNd "
        "GatherV2 Identity MatrixDiagPartV3 Mean Neg Pad Reshape Slice Snapshot SplitV Squeeze "
        "StopGradient StridedSlice Sum Tile Transpose Unpack UnsortedSegmentSum"
    ).split()
)


class Converter(Protocol):
    """What the rules need of `analysis.Analysis`, which describes these members."""

    sources: Sources
    conversions: Conversions | None
    warn: Callable[[str], None]
    is_inlining: bool
    keeps_statistics_local: bool
    has_used_statistics: bool

    def exact(self, value: Value) -> Value: ...

    def rescale(self, value: Value, degree: float) -> Value: ...

    def output(self, operation: Operation, inputs: list[Value], index: int) -> tf.Tensor: ...


class Propagation:
    """The rule for an operation that calls no function; an `Analysis` converts its inputs."""

    def __init__(self, analysis: Converter) -> None:
        self._analysis = analysis

    def apply(self, operation: Operation, inputs: list[Value], index: int) -> Value:
        """One output of an operation, given its resolved inputs."""
        if _keeps_maximum(operation, inputs):
            return Value(self._analysis.output(operation, inputs, index), Dependence(Form.MAXIMUM))
        inputs = self._prepare(operation, inputs)
        inputs, scale = self._linearize(operation, inputs)
        given = [each.dependence for each in inputs]
        value = Value(
            self._analysis.output(operation, inputs, index),
            scale.but(
                is_constant=bool(given)
                and all(each.is_constant for each in given)
                and not _is_random(operation),
                is_state=operation.type in CASTS and given[0].is_state,
                is_random=_is_random(operation) or any(each.is_random for each in given),
                warning=next((each.warning for each in given if each.warning), ""),
            ),
        )
        if any(each.form in (Form.SAMPLES, Form.SIZE) for each in given):
            return self._along_batch(operation, inputs, value, index)
        if (
            operation.type == "Sum"
            and given[0].is_random
            and self._analysis.sources.has_read_sizes()
        ):
            return Value(
                value.tensor,
                unknown(
                    "it sums values derived from random numbers, whose count may be the local "
                    "batch size"
                ),
            )
        is_partial = any(each.form is Form.PARTIAL for each in given)
        return Value(value.tensor, value.dependence.but(form=Form.PARTIAL)) if is_partial else value

    def _prepare(self, operation: Operation, inputs: list[Value]) -> list[Value]:
        """Leaves no input whose form the operation cannot pass on."""
        forms = {each.dependence.form for each in inputs}
        is_numeric = operation.type in axes.ELEMENTWISE
        if Form.SAMPLES in forms or (Form.SIZE in forms and not is_numeric):
            return [
                self._beside_samples(operation, old, new)
                for old, new in zip(operation.inputs, inputs, strict=True)
            ]
        prepared = []
        for arg, (original, value) in enumerate(zip(operation.inputs, inputs, strict=True)):
            is_term = is_numeric or arg in _terms_of(operation)
            if (
                original.dtype.is_integer
                and not is_term
                and (arg or operation.type in ("Fill", "Range") or _is_random(operation))
            ):
                value = self._beside_samples(operation, original, value)  # a shape or an index
            elif value.dependence.form is Form.SIZE:
                value = Value(value.tensor, sizes.as_number(value.dependence))
            elif value.dependence.form in _FORMS.values():
                value = self._analysis.exact(value)
            prepared.append(value)
        return prepared

    def _beside_samples(self, operation: Operation, original: tf.Tensor, value: Value) -> Value:
        """An input of an operation whose result has a batch axis, or reduces one."""
        dependence, is_numeric = value.dependence, operation.type in axes.ELEMENTWISE
        if dependence.form is Form.SIZE and is_numeric:
            if original.dtype.is_floating:
                return self._beside_samples(
                    operation, original, Value(value.tensor, sizes.as_number(dependence))
                )
            # Arithmetic on positions within the replica's samples.
            return Value(value.tensor, Dependence())
        is_changed = value.tensor is not original and not self._analysis.is_inlining
        if dependence.form in (Form.SAMPLES, Form.SIZE) or not (
            is_changed or dependence.form in REDUCED
        ):
            return value
        is_float = original.dtype.is_floating
        if dependence.warning or self._analysis.keeps_statistics_local:
            return Value(
                value.tensor if self._analysis.is_inlining else original,
                Dependence(warning=dependence.warning if is_float else ""),
            )
        if not is_float and not is_numeric:
            # Shapes and indices must fit the replica's own samples.
            if is_changed or dependence.form is Form.MAXIMUM:
                self._analysis.warn(
                    "a shape or an index in it is computed from all samples of the batch, such "
                    "as the longest length"
                )
            return Value(value.tensor if self._analysis.is_inlining else original, Dependence())
        self._analysis.has_used_statistics = True
        return self._analysis.exact(value)

    def _linearize(
        self, operation: Operation, inputs: list[Value]
    ) -> tuple[list[Value], Dependence]:
        """Converts the inputs in which the operation is not linear to single-process values.

        Returns the inputs, and the degree and factor of the result.
        """
        if operation.type in _PRODUCTS | _QUOTIENTS:
            partial = [
                arg for arg, each in enumerate(inputs) if each.dependence.form is Form.PARTIAL
            ]
            is_quotient = operation.type in _QUOTIENTS
            # The largest factor of a product stays local, to minimize communication.
            kept = (
                0
                if is_quotient
                else max(
                    partial, key=lambda arg: inputs[arg].tensor.shape.num_elements() or 0, default=0
                )
            )
            inputs = [
                self._argument(each) if arg in partial and arg != kept else each
                for arg, each in enumerate(inputs)
            ]
            product = _product(operation, [each.dependence for each in inputs])
            return inputs, product.but(degree=0) if _has_warning(inputs) else product
        args = _terms_of(operation)
        inputs = [each if arg in args else self._argument(each) for arg, each in enumerate(inputs)]
        terms = [arg for arg in args if not inputs[arg].dependence.is_zero]
        if len({inputs[arg].dependence.scale for arg in terms}) > 1:
            if self._analysis.conversions is None and all(
                _is_part_of_sum(inputs[arg].dependence) for arg in terms
            ):
                return inputs, Dependence(degree=1)
            is_local = operation.outputs[0].dtype.is_floating and all(
                each.dependence.form is not Form.SAMPLES for each in inputs
            )
            common = (
                self._analysis.conversions.step_degree
                if self._analysis.conversions is not None and is_local and not _has_warning(inputs)
                else 0
            )
            for arg in terms:
                if is_local and (conversions := self._analysis.conversions) is not None:
                    inputs[arg] = Value(
                        inputs[arg].tensor, conversions.settle(inputs[arg].dependence)
                    )
                inputs[arg] = (
                    self._analysis.rescale(inputs[arg], common)
                    if is_local
                    else self._argument(inputs[arg])
                )
        found = [inputs[arg].dependence for arg in terms]
        if not found:
            return inputs, Dependence(is_zero=bool(args))
        variable = [each for each in found if not each.is_constant] or found
        degree, factor = found[0].scale if len(found) > 1 else (found[0].degree, found[0].factor)
        sets = [each.constants for each in variable if each.constants is not None]
        # Keep only the constants that all terms share.
        constants = frozenset.intersection(*sets) if len(sets) == len(variable) else None
        return inputs, Dependence(
            degree=degree, factor=factor, constants=constants, summed=variable[0].summed
        )

    def _argument(self, value: Value) -> Value:
        """The argument of a function that is not linear.

        The number of replicas, as in `sqrt(replicas)`, is meant as it is.
        """
        if value.dependence.form is Form.SIZE:
            return value
        if value.dependence.is_invariant or value.dependence.warning:
            return Value(value.tensor, value.dependence.but(degree=0, factor=1, constants=None))
        return self._analysis.exact(value)

    def _along_batch(
        self, operation: Operation, inputs: list[Value], value: Value, index: int
    ) -> Value:
        given, result = [each.dependence for each in inputs], value.dependence
        flow = self._follow(operation, given, index)
        batched = [each for each in given if each.form is Form.SAMPLES]
        is_regular = (
            all(each.is_regular for each in batched) if flow.is_regular is None else flow.is_regular
        )
        assumption = self._assumption(operation, given, flow)
        if flow.effect is Effect.COMPARED:
            self._refuse_comparison(operation, is_certain=not assumption and is_regular)
            assumption = assumption or warning_about(operation)
            return Value(value.tensor, result.but(form=Form.SAMPLES, assumption=assumption))
        if flow.effect is Effect.KEPT:
            return Value(
                value.tensor,
                result.but(
                    form=Form.SAMPLES,
                    axis=flow.axis,
                    is_regular=is_regular,
                    assumption=assumption,
                    symbolic=flow.symbolic,
                ),
            )
        if flow.effect is Effect.UNKNOWN:
            return Value(
                value.tensor,
                unknown(f"the effect of {operation.type} on the samples of a batch is unknown"),
            )
        if flow.effect in _FORMS:
            is_bookkeeping = not value.tensor.dtype.is_floating and any(
                scope in operation.name for scope in _LAYOUTS
            )
            return Value(
                value.tensor,
                Dependence() if is_bookkeeping else result.but(form=_FORMS[flow.effect]),
            )
        result = result.but(
            form=Form.PARTIAL, is_random=False, summed=operation.inputs[0].shape.num_elements()
        )
        if flow.effect is Effect.SUMMED:
            return Value(
                value.tensor, result.but(degree=0 if result.warning else result.degree + 1)
            )
        if is_regular or result.warning or not value.tensor.dtype.is_floating:
            return Value(value.tensor, result)
        if self._analysis.conversions is None:
            raise CannotConvertError
        # A mean over what a mask has left: each replica counts by how many values it has.
        count = Value(
            tf.cast(tf.size(inputs[0].tensor), tf.float32), Dependence(Form.PARTIAL, degree=1)
        )
        weight = tf.math.divide_no_nan(count.tensor, self._analysis.exact(count).tensor)
        return Value(
            multiply(value.tensor, weight), result.but(degree=result.degree + 1, constants=None)
        )

    def _follow(self, operation: Operation, inputs: list[Dependence], index: int) -> Flow:
        sources = self._analysis.sources
        if operation.type in CONTROL_FLOW:
            key = (operation, index, tuple(inputs))
            if key not in sources.flows:
                sources.flows[key] = axes.follow(operation, inputs, index)
            return sources.flows[key]

        flow = axes.follow(operation, inputs, index)
        if _reduces_ragged_rows(operation):
            return Flow(Effect.KEPT, is_assumed=True, is_regular=flow.is_regular)
        if flow.effect is Effect.SUMMED and operation.type in _BINS:
            # The rule adds up bins that all replicas share, but here they may be the replica's own.
            indices, count = (inputs[arg] for arg in _BINS[operation.type])
            is_by_position = "Scatter" in operation.type and indices.form is not Form.SAMPLES
            is_static = operation.outputs[0].shape[1:].is_fully_defined()
            if count.form is not Form.SHARED or is_by_position or not is_static:
                return Flow(Effect.KEPT, is_assumed=True)
            if sources.has_read_sizes():
                return Flow(Effect.UNKNOWN)
        return flow

    def _assumption(self, operation: Operation, inputs: list[Dependence], flow: Flow) -> str:
        """Returns what the batch axis of a result rests on, and warns if no rule has shown it."""
        earlier = [each.assumption for each in inputs if each.assumption]
        # Of a chain of such operations, only the first is named.
        first = next((reason for reason in earlier if reason != DECLARED), "")
        if flow.is_assumed and operation not in self._analysis.sources.declared:
            first = first or warning_about(operation)
            self._analysis.warn(first)
        return first or (DECLARED if earlier or flow.is_assumed else "")

    def _refuse_comparison(self, operation: Operation, *, is_certain: bool) -> None:
        if not is_certain:
            self._analysis.warn(
                f"{operation.type} may combine different samples of a batch, of which each "
                "replica sees only its own"
            )
            return
        raise UnsupportedStepError(
            "The step compares samples of a batch with each other, and each replica sees only "
            "its own. Compare them in a keras.losses.Loss, which receives the global batch, or "
            "first collect them with tf.distribute.get_replica_context().all_gather. To compare "
            f"within each replica on purpose, {OVERRIDE}. If the step is meant for the global "
            'batch, pass partition_steps="always"; strategy.explain_step(model) says why it runs '
            "per replica.",
            operation=operation.type,
            name=operation.name,
            input_shapes=[tuple(each.shape) for each in operation.inputs],
        )


def _terms_of(operation: Operation) -> range:
    """Returns the inputs that an operation is jointly linear in; none for products or quotients."""
    kind, count = operation.type, len(operation.inputs)
    if kind in _SUMS or kind == "ConcatV2":
        return range(count - (kind == "ConcatV2"))
    if kind in ("Select", "SelectV2", "Split"):
        return range(1, count)
    if kind == "Cast":
        given, made = operation.inputs[0].dtype, operation.outputs[0].dtype
        return range(made.is_floating or (given.is_integer and made.is_integer))
    return range(kind in _OF_FIRST)


def _product(operation: Operation, inputs: Sequence[Dependence]) -> Dependence:
    """Returns the degree, factor and constants of a product or quotient.

    At most one input may be a sum or a mean.
    """
    powers = (1, -1) if operation.type in _QUOTIENTS else (1,) * len(inputs)
    constants: set[float] | None = None
    for tensor, each, power in zip(operation.inputs, inputs, powers, strict=True):
        found = each.constants
        if each.is_constant and tensor.shape.rank == 0:
            value = tf.get_static_value(tensor)
            found = frozenset({math.nan if value is None else abs(value).item()})
        if found is not None:
            constants = (constants or set()) | {
                number**power if number else math.nan for number in found
            }
    return Dependence(
        degree=sum(each.degree * power for each, power in zip(inputs, powers, strict=True)),
        factor=math.prod(each.factor**power for each, power in zip(inputs, powers, strict=True)),
        constants=frozenset(constants) if constants else None,
        summed=next((each.summed for each in inputs if each.summed is not None), None),
    )


def _keeps_maximum(operation: Operation, inputs: list[Value]) -> bool:
    """Whether a longest length is only shifted or bounded.

    It may yet become a shape, for which it must not be all-reduced.
    """
    others = [each.dependence for each in inputs if each.dependence.form is not Form.MAXIMUM]
    is_monotonic = (
        operation.type in ("AddV2", "Cast", "Identity", "Maximum")
        and operation.outputs[0].dtype.is_integer
    )
    return (
        is_monotonic
        and len(others) == len(inputs) - 1
        and all(each.is_invariant for each in others)
    )


def _reduces_ragged_rows(operation: Operation) -> bool:
    """Whether it reduces each row of a ragged tensor.

    A static number of rows would pass for bins that all replicas share.
    """
    return operation.type.startswith("UnsortedSegment") and is_row_ids(operation.inputs[1])


def _has_warning(inputs: list[Value]) -> bool:
    """What cannot be decided is taken for a mean, whatever else it is multiplied by."""
    return any(each.dependence.warning for each in inputs)


def _is_part_of_sum(term: Dependence) -> bool:
    """Returns whether a term is a sum, or is divided by the number of replicas.

    These terms add up over replicas without correction, provided that every replica has samples.
    """
    return term.form is not Form.SAMPLES and (
        term.scale == (1, 1) or (term.degree == 0 and term.factor < 1)
    )


def _is_random(operation: Operation) -> bool:
    return any(word in operation.type for word in _RANDOM)

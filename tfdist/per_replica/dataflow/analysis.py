"""Finds how a tensor depends on the batch, and rebuilds it if necessary.

A tensor is rebuilt if the replicas' values would not combine to the single-process value.

```
mean(a) + l2(w)           nothing changes: a weighted average over replicas is exact
sum(a) / 64 + l2(w)       the terms need different weights, so one is rescaled
sum(a * m) / sum(m)       not linear in sum(m), which is all-reduced
softmax(a @ transpose(b)) compares samples of different replicas: refused
```

The original operations stay in the graph, and TensorFlow prunes those that nothing uses.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence

import tensorflow as tf

from tfdist.errors import UnsupportedStepError
from tfdist.per_replica.dataflow import sizes
from tfdist.per_replica.dataflow.conversions import CannotConvertError, Conversions, Value
from tfdist.per_replica.dataflow.dependence import Dependence, Form, unknown
from tfdist.per_replica.dataflow.operations import (
    as_recorded,
    can_replay,
    label_of,
    Operation,
    replay,
)
from tfdist.per_replica.dataflow.propagation import Propagation
from tfdist.per_replica.dataflow.sources import Sources
from tfdist.per_replica.dataflow.symbolic import with_contents

_BRANCHES, _LOOPS = (("If", "StatelessIf", "Case", "StatelessCase"), ("While", "StatelessWhile"))
_CALLS = ("PartitionedCall", "StatefulPartitionedCall")


class Analysis:
    """Resolves the tensors of one replica's step.

    Args:
        sources: Knows the operations behind tensors, and what variables hold.
        warn: Is called with the reason why a result may differ from one process.
        conversions: Rebuilds tensors. Without it, `CannotConvertError` is raised where that is
            needed.

    Attributes:
        keeps_statistics_local: Whether statistics of the batch that enter per-sample values stay
            those of the replica.
        has_used_statistics: Whether such statistics were all-reduced.
        is_inlining: Whether every operation is run again, to bring the body of a nested function
            into the step.
    """

    def __init__(
        self, sources: Sources, warn: Callable[[str], None], conversions: Conversions | None = None
    ) -> None:
        self.keeps_statistics_local = self.has_used_statistics = False
        self.sources, self.warn, self.conversions = sources, warn, conversions
        self._unchanged: dict[int, Value] = {}
        self._rebuilt: dict[int, tuple[tf.Tensor, Value]] = {}
        self._totals: dict[int, tuple[tf.Tensor, Value]] = {}
        self._groups: dict[int, Sequence[tf.Tensor]] = {}
        self._derived: dict[int, tf.Tensor] = {}
        self._unavailable: set[int] = set()
        self.is_inlining = False

    def group(self, tensors: Sequence[tf.Tensor]) -> None:
        """Groups labelled tensors, such as gradients, to be all-reduced once any is needed."""
        self._groups.update((id(tensor), tensors) for tensor in tensors)

    @contextlib.contextmanager
    def afresh(self) -> Iterator[None]:
        """Rebuilds anew in here, and forgets it after: a tape must record what it differentiates.

        A branch keeps its own.
        """
        before = self._rebuilt, self._totals
        self._rebuilt, self._totals = {}, {}
        try:
            yield
        finally:
            self._rebuilt, self._totals = before

    def forget_rebuilt(self) -> None:
        """Rebuilds anew from now on."""
        self._rebuilt.clear()

    def resolve(self, tensor: tf.Tensor) -> Value:
        """The tensor, or one rebuilt in its place, with its dependence.

        Raises:
            CannotConvertError: If it must be rebuilt, and cannot be.
            UnsupportedStepError: If it compares the samples of a batch.
        """
        stack = [tensor]  # not by recursion, since models are deeper than Python's stack
        while stack:
            top = stack[-1]
            if self._known(top) is None:
                needed = self._needed(top)
                if missing := [each for each in needed if self._known(each) is None]:
                    stack += missing
                    continue
                value = self._compute(
                    top, [self._known(each) or Value(each, Dependence()) for each in needed]
                )
                self._store(top, value)
                gradients = (
                    each if id(each) in self._groups else self._derived.get(id(each))
                    for each in needed
                )
                if value.tensor is top and value.dependence.form is Form.PARTIAL:
                    self._derived.update((id(top), each) for each in gradients if each is not None)
            stack.pop()
        return self._known(tensor) or Value(tensor, Dependence())

    def exact(self, value: Value, *, of_batch: bool = True) -> Value:
        """Returns the single-process value.

        A reduction is all-reduced, and a value with a batch axis is rescaled. See
        `Conversions.totals`.
        """
        dependence = value.dependence
        if dependence.form is Form.SIZE:
            value = Value(value.tensor, dependence := sizes.as_number(dependence))
        if dependence.form is Form.SAMPLES or dependence.is_invariant:
            return self.rescale(value, 0) if value.tensor.dtype.is_floating else value
        if dependence.warning:
            return value
        if self.conversions is None:
            raise CannotConvertError
        if dependence.form in (Form.MAXIMUM, Form.MINIMUM):
            return self.conversions.extremum(value)
        if (gradient := self._derived.get(id(value.tensor))) is not None:
            # All-reduce all gradients at once, then recompute the values derived from them, so that
            # these are equal on all replicas.
            self.exact(self.resolve(gradient))
            for key in [key for key, source in self._derived.items() if id(source) in self._totals]:
                del self._derived[key], self._unchanged[key]
            return self.exact(self.resolve(value.tensor))
        if id(value.tensor) not in self._totals:
            group = [
                Value(each, label_of(each) or dependence)
                for each in self._groups.get(id(value.tensor), [])
            ] or [value]
            totals = zip(group, self.conversions.totals(group, of_batch=of_batch), strict=True)
            self._totals.update((id(each.tensor), (each.tensor, total)) for each, total in totals)
        return self._totals[id(value.tensor)][1]

    def rescale(self, value: Value, degree: float) -> Value:
        """The same value with another degree, and without a factor."""
        if value.dependence.scale == (degree, 1):
            return value
        if self.conversions is None:
            raise CannotConvertError
        return self.conversions.rescale(value, degree)

    def _known(self, tensor: tf.Tensor) -> Value | None:
        key = id(tensor)
        if key in self._groups and key in self._totals:
            return self._totals[key][1]
        return self._rebuilt[key][1] if key in self._rebuilt else self._unchanged.get(key)

    def _store(self, tensor: tf.Tensor, value: Value) -> None:
        if value.tensor is tensor:
            self._unchanged[id(tensor)] = value
        else:
            self._rebuilt[id(tensor)] = tensor, value

    def _needed(self, tensor: tf.Tensor) -> Sequence[tf.Tensor]:
        operation = self.sources.recorder.producer(tensor)
        if operation is None or label_of(tensor) is not None or operation.type == "ReadVariableOp":
            return ()
        if operation.type in ("Const", "Placeholder"):
            outer = self.sources.captured(tensor)
            return (
                ()
                if outer is None or self.is_inlining or id(tensor) in self._unavailable
                else (outer,)
            )
        if operation.type == "IdentityN" and len(operation.inputs) == len(operation.outputs):
            return (operation.inputs[_index(tensor, operation)],)
        # Scalars that steer a branch or loop are left alone: checks and masks would cost an
        # all-reduce for nothing.
        if operation.type in _BRANCHES:
            return operation.inputs[1:]
        if operation.type in _LOOPS:
            return [
                each
                for each in operation.inputs
                if each.shape.rank != 0 or not (each.dtype.is_bool or each.dtype.is_integer)
            ]
        return list(operation.inputs)

    def _compute(self, tensor: tf.Tensor, inputs: list[Value]) -> Value:
        operation, labelled = self.sources.recorder.producer(tensor), label_of(tensor)
        if (
            operation is None
            or labelled is not None
            or operation.type in ("Const", "Placeholder", "ReadVariableOp")
        ):
            return self._leaf(tensor, operation, inputs, labelled)
        kind, index = operation.type, _index(tensor, operation)
        if kind == "IdentityN" and len(inputs) == 1:
            if inputs[0].tensor is not self._needed(tensor)[0]:
                raise CannotConvertError  # a custom gradient would be lost
            return Value(tensor, inputs[0].dependence)
        if kind in _BRANCHES + _LOOPS:
            resolved = {
                id(each): value for each, value in zip(self._needed(tensor), inputs, strict=True)
            }
            inputs = [
                resolved.get(id(each)) or Value(each, Dependence()) for each in operation.inputs
            ]
        if (
            kind in _BRANCHES + _LOOPS + _CALLS
            and (value := self._inside(tensor, operation, inputs)) is not None
        ):
            return value
        given = [each.dependence for each in inputs]
        if (dependence := _of_shapes(operation, given, index)) is not None:
            return Value(
                self.output(operation, inputs, index) if self.is_inlining else tensor,
                with_contents(dependence, operation, given, index),
            )
        if tensor.dtype.is_floating and self.sources.is_gradient(operation):
            return Value(
                tensor,
                unknown(
                    "it has a gradient that was not computed by tf.GradientTape or tf.gradients"
                ),
            )
        value = Propagation(self).apply(operation, inputs, index)
        return Value(value.tensor, with_contents(value.dependence, operation, given, index))

    def _leaf(
        self,
        tensor: tf.Tensor,
        operation: Operation | None,
        inputs: list[Value],
        labelled: Dependence | None,
    ) -> Value:
        if id(tensor) in self._unavailable:
            raise CannotConvertError
        if self.is_inlining and operation is not None:
            if operation.type != "Const":
                raise CannotConvertError
            return Value(
                replay(operation, [])[0], labelled or self.sources.of_leaf(tensor, operation)
            )
        if labelled is not None:
            return Value(tensor, labelled)
        if inputs:  # a capture
            return (
                inputs[0]
                if inputs[0].tensor is not self.sources.captured(tensor)
                else Value(tensor, inputs[0].dependence)
            )
        value = Value(tensor, self.sources.of_leaf(tensor, operation))
        is_metric_state = (
            operation is not None and operation.type == "ReadVariableOp" and value.dependence.degree
        )
        # A replica without samples still holds its part of a metric's state, which a weighted
        # average would lose.
        return (
            self.exact(value, of_batch=False)
            if is_metric_state and self.conversions is not None
            else value
        )

    def output(self, operation: Operation, inputs: list[Value], index: int) -> tf.Tensor:
        """One output of an operation, which is run again if its inputs have changed."""
        tensors = [each.tensor for each in inputs]
        if not self.is_inlining and all(
            new is old for new, old in zip(tensors, operation.inputs, strict=True)
        ):
            return operation.outputs[index]
        if not can_replay(operation):
            raise CannotConvertError
        output = replay(operation, tensors)[index]
        return output if self.is_inlining else as_recorded(output, operation.outputs[index])

    def _inside(self, tensor: tf.Tensor, operation: Operation, inputs: list[Value]) -> Value | None:
        """Follows a tensor into the graphs that its operation calls.

        Returns None if the operation should be treated like any other.
        """
        graphs, index = (self.sources.called_graphs(operation), _index(tensor, operation))
        is_call = operation.type in _CALLS
        if not graphs or not (
            is_call or (tensor.shape.is_fully_defined() and tensor.dtype != tf.variant)
        ):
            return None
        # The called graphs keep their original arguments, so use the dependence of the original
        # where an input was rebuilt.
        pairs = zip(inputs, operation.inputs, strict=True)
        given = [new.dependence if new.tensor is old else self.peek(old) for new, old in pairs]
        try:
            if operation.type in _LOOPS:
                given = self._carried(graphs[0], given)
            found = [
                self._within(graph, given[operation.type in _BRANCHES :], index) for graph in graphs
            ]
        except CannotConvertError:
            self.has_used_statistics |= not tensor.shape.is_fully_defined()
            if self.keeps_statistics_local and not tensor.shape.is_fully_defined():
                return None
            if not is_call or self.conversions is None:
                raise
            return self._inline(graphs[0], inputs, index)
        if not is_call:  # the elements of a shape may differ by branch or iteration
            found = [each.but(symbolic=None) for each in found]
        found = [each for each in found if not each.is_zero] or found
        dependent = [each for each in found if not each.is_invariant] or found
        if len({each.scale for each in found}) > 1 or len({each.form for each in dependent}) > 1:
            return Value(tensor, unknown("its branches reduce the batch in different ways"))
        if operation.type in _BRANCHES and not self.is_invariant(operation.inputs[0]):
            return Value(
                tensor,
                dependent[0].but(
                    form=Form.PARTIAL,
                    degree=0,
                    warning="each replica chooses a branch by its own samples",
                ),
            )
        return Value(tensor, dependent[0].but(is_constant=False, is_zero=False))

    def _carried(self, body: tf.Graph, given: list[Dependence | None]) -> list[Dependence | None]:
        """Returns the dependences of a loop's arguments in later iterations.

        By then a sum may have passed from one loop variable to another.
        """
        args = [
            arg
            for arg, each in enumerate(body.outputs)
            if each.dtype.is_floating and each.shape.rank == 0
        ]
        for _ in args:
            before = given
            given = [
                self._within(body, before, arg) if arg in args else each
                for arg, each in enumerate(before)
            ]
            if given == before:
                break
        return given

    def _within(
        self, graph: tf.Graph, arguments: list[Dependence | None], index: int
    ) -> Dependence:
        inner = Analysis(self.sources, self.warn)
        for placeholder, dependence in zip(graph.inputs, arguments, strict=False):
            if dependence is None:
                inner._unavailable.add(id(placeholder))
            else:
                inner._store(placeholder, Value(placeholder, dependence))
        return inner.resolve(graph.outputs[index]).dependence

    def _inline(self, graph: tf.Graph, arguments: list[Value], index: int) -> Value:
        inner = Analysis(self.sources, self.warn, self.conversions)
        inner.is_inlining = True
        for placeholder, value in zip(graph.inputs, arguments, strict=False):
            inner._store(placeholder, value)
        return inner.resolve(graph.outputs[index])

    def peek(self, tensor: tf.Tensor) -> Dependence | None:
        """The dependence of a tensor as it is; None if it has none that replicas could combine.

        Nothing is rebuilt.
        """
        try:
            return Analysis(self.sources, lambda reason: None).resolve(tensor).dependence
        except (CannotConvertError, UnsupportedStepError):
            return None

    def is_invariant(self, tensor: tf.Tensor) -> bool:
        """Whether a tensor does not depend on the batch."""
        dependence = self.peek(tensor)
        return dependence is not None and dependence.is_invariant


def _of_shapes(operation: Operation, inputs: list[Dependence], index: int) -> Dependence | None:
    """Returns the dependence of an operation that only reads or computes shapes, or else None."""
    kind = operation.type
    if kind in sizes.MEASURES:
        return sizes.measure(kind, operation.inputs[index], inputs[index])
    if kind in ("OnesLike", "ZerosLike", "Rank"):
        like = inputs[0] if inputs[0].form is Form.SAMPLES and kind != "Rank" else Dependence()
        return Dependence(
            like.form,
            axis=like.axis,
            is_regular=like.is_regular,
            assumption=like.assumption,
            symbolic=like.symbolic and dataclasses.replace(like.symbolic, indexed_length=None),
            is_zero=kind == "ZerosLike",
        )
    forms = {each.form for each in inputs}
    if (
        Form.SIZE not in forms
        or not forms <= {Form.SIZE, Form.SHARED}
        or not sizes.is_arithmetic(operation, inputs)
    ):
        return None
    is_counter = kind in ("AddV2", "Sub") and any(
        each.form is Form.SHARED and each.is_state for each in inputs
    )
    return None if is_counter else sizes.compute(operation, inputs, index)


def _index(tensor: tf.Tensor, operation: Operation) -> int:
    return next(index for index, output in enumerate(operation.outputs) if output is tensor)

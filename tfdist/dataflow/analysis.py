"""Finds how a tensor depends on the batch, and rebuilds it where the replicas' values would not combine to that of one process.

```
mean(a) + l2(w)           nothing changes: a weighted average over replicas is exact
sum(a) / 64 + l2(w)       the terms need different weights, so one is rescaled
sum(a * m) / sum(m)       not linear in sum(m), which is all-reduced
softmax(a @ transpose(b)) compares samples of different replicas: refused
```

The original operations stay in the graph, and TensorFlow prunes those that nothing uses.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence

import tensorflow as tf

from tfdist.dataflow import axes, linear, sizes
from tfdist.dataflow.conversions import CannotConvertError, Conversions, multiply, Value
from tfdist.dataflow.dependence import common_constants, Dependence, Form, REDUCED, unknown
from tfdist.dataflow.errors import OVERRIDE, UnsupportedStepError
from tfdist.dataflow.operations import can_replay, label_of, Operation, replay
from tfdist.dataflow.sources import Sources

_BRANCHES, _LOOPS = (("If", "StatelessIf", "Case", "StatelessCase"), ("While", "StatelessWhile"))
_CALLS = ("PartitionedCall", "StatefulPartitionedCall")
_RANDOM = ("Random", "TruncatedNormal", "Multinomial")
_FORMS = {axes.Effect.MAXIMUM: Form.MAXIMUM, axes.Effect.MINIMUM: Form.MINIMUM}


class Analysis:
    """Resolves the tensors of one replica's step.

    Args:
        sources: Knows the operations behind tensors, and what variables hold.
        warn: Is told why a result may differ from one process.
        conversions: Rebuilds tensors. Without it, `CannotConvertError` is raised where that is needed.

    Attributes:
        keeps_statistics_local: Whether statistics of the batch that enter per-sample values stay those of the replica.
        has_used_statistics: Whether such statistics were all-reduced.
        has_guessed: Whether samples have passed an operation that has no rule.
    """

    def __init__(self, sources: Sources, warn: Callable[[str], None], conversions: Conversions | None = None) -> None:
        self.keeps_statistics_local = self.has_used_statistics = self.has_guessed = False
        self._sources, self._warn, self._conversions = sources, warn, conversions
        self._unchanged: dict[int, Value] = {}
        self._rebuilt: dict[int, tuple[tf.Tensor, Value]] = {}
        self._totals: dict[int, tuple[tf.Tensor, Value]] = {}
        self._groups: dict[int, Sequence[tf.Tensor]] = {}
        self._is_inlining = False

    def group(self, tensors: Sequence[tf.Tensor]) -> None:
        """Declares labelled tensors that are all-reduced together as soon as one of them is needed, such as gradients."""
        self._groups.update((id(tensor), tensors) for tensor in tensors)

    @contextlib.contextmanager
    def afresh(self) -> Iterator[None]:
        """Rebuilds anew in here, and forgets it after: a tape must record what it differentiates; a branch keeps its own."""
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
                self._store(top, self._compute(top, [self._known(each) or Value(each, Dependence()) for each in needed]))
            stack.pop()
        return self._known(tensor) or Value(tensor, Dependence())

    def exact(self, value: Value) -> Value:
        """The value of one process: all-reduced if it is a reduction, rescaled if it has a batch axis."""
        dependence = value.dependence
        if dependence.form is Form.SIZE:
            value = Value(value.tensor, dependence := sizes.as_number(dependence))
        if dependence.form is Form.SAMPLES or dependence.is_invariant:
            return self._rescale(value, 0) if value.tensor.dtype.is_floating else value
        if dependence.doubt:
            return value
        if self._conversions is None:
            raise CannotConvertError
        if dependence.form in _FORMS.values():
            return self._conversions.extremum(value)
        if id(value.tensor) not in self._totals:
            group = [Value(each, label_of(each) or dependence) for each in self._groups.get(id(value.tensor), [])] or [value]
            totals = zip(group, self._conversions.totals(group), strict=True)
            self._totals.update((id(each.tensor), (each.tensor, total)) for each, total in totals)
        return self._totals[id(value.tensor)][1]

    def _rescale(self, value: Value, degree: float) -> Value:
        if value.dependence.scale == (degree, 1):
            return value
        if self._conversions is None:
            raise CannotConvertError
        return self._conversions.rescale(value, degree)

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
        operation = self._sources.producer(tensor)
        if operation is None or label_of(tensor) is not None or operation.type == "ReadVariableOp":
            return ()
        if operation.type in ("Const", "Placeholder"):
            outer = self._sources.captured(tensor)
            return () if outer is None or self._is_inlining else (outer,)
        if operation.type == "IdentityN" and len(operation.inputs) == len(operation.outputs):
            return (operation.inputs[_index(tensor, operation)],)
        # Scalars that steer a branch or loop are left alone: checks and masks would cost an all-reduce for nothing.
        is_steered = operation.type in _BRANCHES + _LOOPS
        return [each for each in operation.inputs if not (is_steered and _is_control(each))]

    # One operation -----------------------------------------------------------------------------------------------------------

    def _compute(self, tensor: tf.Tensor, inputs: list[Value]) -> Value:
        operation, labelled = self._sources.producer(tensor), label_of(tensor)
        if operation is None or labelled is not None or operation.type in ("Const", "Placeholder", "ReadVariableOp"):
            return self._leaf(tensor, operation, inputs, labelled)
        kind, index = operation.type, _index(tensor, operation)
        if kind == "IdentityN" and len(inputs) == 1:
            if inputs[0].tensor is not self._needed(tensor)[0]:
                raise CannotConvertError  # a custom gradient would be lost
            return Value(tensor, inputs[0].dependence)
        if kind in _BRANCHES + _LOOPS:
            resolved = {id(each): value for each, value in zip(self._needed(tensor), inputs, strict=True)}
            inputs = [resolved.get(id(each)) or Value(each, Dependence()) for each in operation.inputs]
        if kind in _BRANCHES + _LOOPS + _CALLS and (value := self._inside(tensor, operation, inputs)) is not None:
            return value
        if (dependence := _of_shapes(operation, [each.dependence for each in inputs], index)) is not None:
            return Value(self._output(operation, inputs, index) if self._is_inlining else tensor, dependence)
        if tensor.dtype.is_floating and self._sources.is_gradient(operation):
            return Value(tensor, unknown("it has a gradient that was not computed by tf.GradientTape or tf.gradients"))
        inputs = self._prepare(operation, inputs)
        inputs, scale = self._linearize(operation, inputs)
        given = [each.dependence for each in inputs]
        value = Value(
            self._output(operation, inputs, index),
            scale.but(
                is_constant=bool(given) and all(each.is_constant for each in given) and not _is_random(operation),
                is_state=kind in ("Cast", "Identity") and given[0].is_state,
                is_random=_is_random(operation) or any(each.is_random for each in given),
                doubt=next((each.doubt for each in given if each.doubt), ""),
            ),
        )
        if any(each.form in (Form.SAMPLES, Form.SIZE) for each in given):
            return self._along_batch(operation, inputs, value, index)
        is_partial = any(each.form is Form.PARTIAL for each in given)
        return Value(value.tensor, value.dependence.but(form=Form.PARTIAL)) if is_partial else value

    def _leaf(self, tensor: tf.Tensor, operation: Operation | None, inputs: list[Value], labelled: Dependence | None) -> Value:
        if self._is_inlining and operation is not None:
            if operation.type != "Const":
                raise CannotConvertError
            return Value(replay(operation, [])[0], labelled or self._sources.of_leaf(tensor, operation))
        if labelled is not None:
            return Value(tensor, labelled)
        if inputs:  # a capture
            return inputs[0] if inputs[0].tensor is not self._sources.captured(tensor) else Value(tensor, inputs[0].dependence)
        value = Value(tensor, self._sources.of_leaf(tensor, operation))
        is_metric_state = operation is not None and operation.type == "ReadVariableOp" and value.dependence.degree
        # A replica without samples still holds its part of a metric's state, which a weighted average would lose.
        return self.exact(value) if is_metric_state and self._conversions is not None else value

    def _output(self, operation: Operation, inputs: list[Value], index: int) -> tf.Tensor:
        tensors = [each.tensor for each in inputs]
        if not self._is_inlining and all(new is old for new, old in zip(tensors, operation.inputs, strict=True)):
            return operation.outputs[index]
        if not can_replay(operation):
            raise CannotConvertError
        return replay(operation, tensors)[index]

    def _prepare(self, operation: Operation, inputs: list[Value]) -> list[Value]:
        """Leaves no input whose form the operation cannot pass on."""
        forms = {each.dependence.form for each in inputs}
        is_numeric = operation.type in axes.ELEMENTWISE
        if Form.SAMPLES in forms or (Form.SIZE in forms and not is_numeric):
            return [self._beside_samples(operation, old, new) for old, new in zip(operation.inputs, inputs, strict=True)]
        is_comparison = Form.SIZE in forms and operation.outputs[0].dtype.is_bool
        prepared = []
        for value in inputs:
            if value.dependence.form is Form.SIZE:
                number = unknown("it compares the local batch size") if is_comparison else sizes.as_number(value.dependence)
                value = Value(value.tensor, number)
            elif value.dependence.form in _FORMS.values():
                value = self.exact(value)
            prepared.append(value)
        return prepared

    def _beside_samples(self, operation: Operation, original: tf.Tensor, value: Value) -> Value:
        """An input of an operation whose result has a batch axis, or reduces one."""
        dependence, is_numeric = value.dependence, operation.type in axes.ELEMENTWISE
        if dependence.form is Form.SIZE and is_numeric:
            return Value(value.tensor, Dependence())  # arithmetic on positions within the replica's samples
        is_changed = value.tensor is not original and not self._is_inlining
        if dependence.form in (Form.SAMPLES, Form.SIZE) or not (is_changed or dependence.form in REDUCED):
            return value
        is_float = original.dtype.is_floating
        if dependence.doubt or self.keeps_statistics_local:
            return Value(value.tensor if self._is_inlining else original, Dependence(doubt=dependence.doubt if is_float else ""))
        if not is_float and not is_numeric:
            # Shapes and indices must fit the replica's own samples.
            if is_changed or dependence.form is Form.MAXIMUM:
                self._warn("a shape or an index in it is computed from all samples of the batch, such as the longest length")
            return Value(value.tensor if self._is_inlining else original, Dependence())
        self.has_used_statistics = True
        return self.exact(value)

    def _linearize(self, operation: Operation, inputs: list[Value]) -> tuple[list[Value], Dependence]:
        """Makes the inputs exact that the operation is not linear in; also returns the degree and factor of its result."""
        if operation.type in linear.PRODUCTS | linear.QUOTIENTS:
            partial = [place for place, each in enumerate(inputs) if each.dependence.form is Form.PARTIAL]
            is_quotient = operation.type in linear.QUOTIENTS
            # The largest stays local, so that the least is sent.
            kept = 0 if is_quotient else max(partial, key=lambda place: inputs[place].tensor.shape.num_elements() or 0, default=0)
            inputs = [self._argument(each) if place in partial and place != kept else each for place, each in enumerate(inputs)]
            return inputs, linear.product(operation, [each.dependence for each in inputs])
        places = linear.terms_of(operation)
        inputs = [each if place in places else self._argument(each) for place, each in enumerate(inputs)]
        terms = [place for place in places if not inputs[place].dependence.is_zero]
        if len({inputs[place].dependence.scale for place in terms}) > 1:
            is_local = operation.outputs[0].dtype.is_floating and all(each.dependence.form is not Form.SAMPLES for each in inputs)
            common = self._conversions.step_degree if self._conversions is not None and is_local else 0
            for place in terms:
                inputs[place] = self._rescale(inputs[place], common) if is_local else self._argument(inputs[place])
        found = [inputs[place].dependence for place in terms]
        if not found:
            return inputs, Dependence(is_zero=bool(places))
        variable = [each for each in found if not each.is_constant] or found
        degree, factor = found[0].scale if len(found) > 1 else (found[0].degree, found[0].factor)
        return inputs, Dependence(degree=degree, factor=factor, constants=common_constants(variable), summed=variable[0].summed)

    def _argument(self, value: Value) -> Value:
        """The argument of a function that is not linear. The number of replicas, as in `sqrt(replicas)`, is meant as it is."""
        if value.dependence.form is Form.SIZE:
            return value
        if value.dependence.is_invariant or value.dependence.doubt:
            return Value(value.tensor, value.dependence.but(degree=0, factor=1, constants=None))
        return self.exact(value)

    def _along_batch(self, operation: Operation, inputs: list[Value], value: Value, index: int) -> Value:
        given, result = [each.dependence for each in inputs], value.dependence
        flow = axes.follow(operation, given, index)
        batched = [each for each in given if each.form is Form.SAMPLES]
        self.has_guessed |= bool(batched) and not axes.has_rule(operation)
        is_certain = flow.is_certain and all(each.is_certain for each in batched)
        is_regular = all(each.is_regular for each in batched) if flow.is_regular is None else flow.is_regular
        if flow.effect is axes.Effect.COMPARED:
            self._refuse_comparison(operation, is_certain=is_certain and is_regular)
            return Value(value.tensor, result.but(form=Form.SAMPLES, is_certain=False))
        if flow.effect is axes.Effect.KEPT:
            shape = operation.outputs[index].shape
            is_certain |= bool(shape.rank) and [axis for axis, length in enumerate(shape) if length is None] == [flow.axis]
            return Value(value.tensor, result.but(form=Form.SAMPLES, axis=flow.axis, is_certain=is_certain, is_regular=is_regular))
        if flow.effect is axes.Effect.UNKNOWN:
            return Value(value.tensor, unknown(f"it is not known what {operation.type} makes of the samples of a batch"))
        if flow.effect in _FORMS:
            is_bookkeeping = not value.tensor.dtype.is_floating and self._sources.is_bookkeeping(operation)
            return Value(value.tensor, Dependence() if is_bookkeeping else result.but(form=_FORMS[flow.effect]))
        result = result.but(form=Form.PARTIAL, is_random=False, summed=operation.inputs[0].shape.num_elements())
        if flow.effect is axes.Effect.SUMMED:
            return Value(value.tensor, result.but(degree=result.degree + 1))
        if is_regular or not value.tensor.dtype.is_floating:
            return Value(value.tensor, result)
        # A mean over what a mask has left: each replica counts by how many values it has.
        count = Value(tf.cast(tf.size(inputs[0].tensor), tf.float32), Dependence(Form.PARTIAL, degree=1))
        weight = tf.math.divide_no_nan(count.tensor, self.exact(count).tensor)
        return Value(multiply(value.tensor, weight), result.but(degree=result.degree + 1, constants=None))

    def _refuse_comparison(self, operation: Operation, *, is_certain: bool) -> None:
        if not is_certain:
            self._warn(f"{operation.type} may combine different samples of a batch, of which each replica sees only its own")
            return
        raise UnsupportedStepError(
            "The step compares samples of a batch with each other, and each replica sees only its own. Compare them in a "
            "keras.losses.Loss, which is given the global batch, or first collect them with "
            f"tf.distribute.get_replica_context().all_gather. To compare within each replica on purpose, {OVERRIDE}. Received: "
            f"{operation.type} {operation.name!r} of inputs with the shapes {[tuple(each.shape) for each in operation.inputs]}."
        )

    # Functions, branches and loops -------------------------------------------------------------------------------------------

    def _inside(self, tensor: tf.Tensor, operation: Operation, inputs: list[Value]) -> Value | None:
        """Follows a tensor into the graphs that its operation calls; None to treat the operation like any other."""
        graphs, index = (self._sources.called_graphs(operation), _index(tensor, operation))
        is_call = operation.type in _CALLS
        if not graphs or not (is_call or (tensor.shape.is_fully_defined() and tensor.dtype != tf.variant)):
            return None
        is_changed = any(new.tensor is not old for new, old in zip(inputs, operation.inputs, strict=True))
        arguments = inputs[1:] if operation.type in _BRANCHES else inputs
        try:
            if is_changed:
                raise CannotConvertError
            found = [self._within(graph, arguments, index, is_inlining=False).dependence for graph in graphs]
        except CannotConvertError:
            self.has_used_statistics |= not tensor.shape.is_fully_defined()
            if self.keeps_statistics_local and not tensor.shape.is_fully_defined():
                return None
            if not is_call or self._conversions is None:
                raise
            return self._within(graphs[0], arguments, index, is_inlining=True)
        found = [each for each in found if not each.is_zero] or found
        dependent = [each for each in found if not each.is_invariant] or found
        if len({each.scale for each in found}) > 1 or len({each.form for each in dependent}) > 1:
            return Value(tensor, unknown("its branches reduce the batch in different ways"))
        if operation.type in _BRANCHES and not self.is_invariant(operation.inputs[0]):
            return Value(tensor, dependent[0].but(form=Form.PARTIAL, doubt="each replica chooses a branch by its own samples"))
        return Value(tensor, dependent[0].but(is_constant=False, is_zero=False))

    def _within(self, graph: tf.Graph, arguments: list[Value], index: int, *, is_inlining: bool) -> Value:
        inner = Analysis(self._sources, self._warn, self._conversions if is_inlining else None)
        inner._is_inlining = is_inlining
        for placeholder, value in zip(graph.inputs, arguments, strict=False):
            inner._store(placeholder, value if is_inlining else Value(placeholder, value.dependence))
        try:
            return inner.resolve(graph.outputs[index])
        finally:
            self.has_guessed |= inner.has_guessed

    def is_invariant(self, tensor: tf.Tensor) -> bool:
        """Whether a tensor does not depend on the batch; nothing is rebuilt to find out."""
        try:
            return Analysis(self._sources, lambda reason: None).resolve(tensor).dependence.is_invariant
        except (CannotConvertError, UnsupportedStepError):
            return False


def _of_shapes(operation: Operation, inputs: list[Dependence], index: int) -> Dependence | None:
    """The result of an operation that reads only shapes, or computes with them; None for any other."""
    kind = operation.type
    if kind in sizes.MEASURES:
        return sizes.measure(kind, operation.inputs[index], inputs[index])
    if kind in ("OnesLike", "ZerosLike", "Rank"):
        like = inputs[0] if inputs[0].form is Form.SAMPLES and kind != "Rank" else Dependence()
        return Dependence(like.form, 0, 1, like.axis, (), like.is_regular, like.is_certain, is_zero=kind == "ZerosLike")
    forms = {each.form for each in inputs}
    if Form.SIZE not in forms or not forms <= {Form.SIZE, Form.SHARED} or not sizes.is_arithmetic(operation, inputs):
        return None
    is_counter = kind in ("AddV2", "Sub") and any(each.form is Form.SHARED and each.is_state for each in inputs)
    return None if is_counter else sizes.compute(operation, inputs, index)


def _index(tensor: tf.Tensor, operation: Operation) -> int:
    return next(index for index, output in enumerate(operation.outputs) if output is tensor)


def _is_control(tensor: tf.Tensor) -> bool:
    return tensor.shape.rank == 0 and (tensor.dtype.is_bool or tensor.dtype.is_integer)


def _is_random(operation: Operation) -> bool:
    return any(word in operation.type for word in _RANDOM)

"""Corrects a replica's losses, gradients, variable updates, metrics and logs."""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import TypeAlias, TypeVar

import tensorflow as tf

from tfdist.comm.slices import Lookup, lookups_of, note_lookups, Sharing
from tfdist.errors import UnsupportedStepError
from tfdist.graph.traversal import upstream_ops
from tfdist.per_replica.dataflow.analysis import Analysis
from tfdist.per_replica.dataflow.conversions import (
    CannotConvertError,
    Conversions,
    multiply,
    Replica,
    Value,
)
from tfdist.per_replica.dataflow.dependence import Dependence, Form, OVERRIDE, unknown
from tfdist.per_replica.dataflow.lookups import LookupFinder
from tfdist.per_replica.dataflow.operations import label, label_of
from tfdist.per_replica.dataflow.sources import Sources

Gradient: TypeAlias = tf.Tensor | tf.IndexedSlices | None
_Result = TypeVar("_Result")
_SELECTIONS = frozenset(("GatherNd", "GatherV2", "Slice", "Split", "SplitV", "StridedSlice"))


class _ReplicaState(threading.local):
    """The state of one replica, which is a thread."""

    corrector: Corrector | None = None


_thread = _ReplicaState()


def current_corrector() -> Corrector | None:
    """Returns the corrector of this thread's step; None if there is none or it is paused."""
    return _thread.corrector


@contextlib.contextmanager
def using(corrector: Corrector | None) -> Iterator[None]:
    """Makes a corrector the current one."""
    before, _thread.corrector = current_corrector(), corrector
    try:
        yield
    finally:
        _thread.corrector = before


def paused() -> contextlib.AbstractContextManager[None]:
    """Returns a context without corrections, for code that handles replicas itself."""
    return using(None)


def declaring_per_sample(arguments: object) -> contextlib.AbstractContextManager[None]:
    """Returns a context whose operations need no warning, if the step is analyzed per replica."""
    corrector = current_corrector()
    if corrector is None:
        return contextlib.nullcontext()
    return corrector.sources.declaring_per_sample(arguments)


class Corrector:
    """Makes one replica's step contribute what it must for the result of one process."""

    def __init__(self, replica: Replica) -> None:
        self.replica, self.sources = replica, Sources(lambda: replica.has_read_sizes)
        self.conversions = Conversions(replica)
        self._analysis = Analysis(self.sources, replica.warn, self.conversions)
        self._quiet = Analysis(self.sources, lambda reason: None)
        # Gradients that only the all-reduce completes, by their indices.
        self._partial_slices: dict[int, tf.IndexedSlices] = {}
        self._graph = tf.compat.v1.get_default_graph()

    def convert(self, tensor: tf.Tensor, conversion: Callable[[Value], _Result]) -> _Result:
        """Resolves a tensor and converts it.

        Raises:
            UnsupportedStepError: If neither averaging nor summing gives the value of one process,
                and it cannot be rebuilt.
        """
        analysis, is_inner = (self._analysis, tf.compat.v1.get_default_graph() is not self._graph)
        with using(None), analysis.afresh() if is_inner else contextlib.nullcontext():
            for _ in range(2):
                try:
                    value = analysis.resolve(tensor)
                    if value.dependence.warning:
                        self.replica.warn(value.dependence.warning)
                    return conversion(value)
                except CannotConvertError:
                    if self.replica.has_branched:
                        return conversion(Value(tensor, unknown("it follows a branch")))
                    if analysis.keeps_statistics_local or not analysis.has_used_statistics:
                        break
                    self.replica.warn(
                        "it normalizes samples by statistics of the batch, which each replica "
                        "computes from its own shard"
                    )
                    analysis.keeps_statistics_local = True
                    analysis.forget_rebuilt()
        raise UnsupportedStepError(
            "Neither averaging nor summing over replicas gives this value as one process "
            "computes it: it mixes sums and means over the batch, or is not linear in one. That "
            "can be corrected only in the step itself, so move it out of tf.cond, tf.while_loop, "
            f"tf.custom_gradient or a nested tf.function. To accept the difference, {OVERRIDE}.",
            tensor=tensor.name if tf.is_symbolic_tensor(tensor) else "eager",
            shape=tensor.shape,
        )

    def exact(self, tensor: tf.Tensor) -> Value:
        """The tensor of one process, or this replica's samples of it."""
        value = self.convert(tensor, self._analysis.exact)
        if value.tensor is not tensor and hasattr(tensor, "_keras_mask"):
            value.tensor._keras_mask = tensor._keras_mask
        return value

    def peek(self, tensor: tf.Tensor) -> Dependence:
        """The dependence of a tensor as it is, without rebuilding or refusing it."""
        with using(None):
            return self._analysis.peek(tensor) or Dependence(
                Form.SAMPLES if tensor.shape.rank != 0 else Form.PARTIAL
            )

    def has_batch_axis(self, tensor: tf.Tensor) -> bool:
        """Whether a tensor holds samples, and not a reduction of them or a replicated value."""
        return self.peek(tensor).form is Form.SAMPLES

    def global_predicate(self, predicate: tf.Tensor) -> tf.Tensor:
        """Returns a predicate as one process computes it; a random one is the first replica's."""
        value = self.exact(predicate)
        if value.dependence.is_random:
            return self.conversions.first(value.tensor)
        return value.tensor

    def has_all_samples(self, tensor: tf.Tensor) -> bool:
        """Whether its first axis is known to hold the whole shard.

        Unlike `peek`, this does not analyze the graph anew.
        """
        # The trace of an inner function may be reused for another batch.
        if tensor.graph is not self._graph:
            return False
        if any(
            op.type in _SELECTIONS and op.outputs[0].shape.rank not in (0, 1)
            for op in upstream_ops(tensor)
        ):
            return False
        with using(None), contextlib.suppress(CannotConvertError, UnsupportedStepError):
            found = self._quiet.resolve(tensor).dependence
            return (
                found.form is Form.SAMPLES
                and found.axis == 0
                and found.is_regular
                and not found.assumption
                and not found.warning
            )
        return False

    def as_degree(self, value: Value, degree: int) -> Value:
        """Converts a value so that combining it over replicas gives the single-process value.

        Degree 0 is combined by a weighted average, and degree 1 by a sum.
        """
        dependence = value.dependence
        if dependence.form not in (Form.SHARED, Form.PARTIAL) or not value.tensor.dtype.is_floating:
            value = self._analysis.exact(value)
        if value.dependence.form is Form.SAMPLES or not value.tensor.dtype.is_floating:
            return value
        return self.conversions.rescale(value, degree)

    def for_average(self, tensor: tf.Tensor) -> Value:
        """Converts a tensor so that its weighted average over replicas is one process's value.

        Per-sample values stay per-sample.
        """
        return self.convert(tensor, lambda value: self.as_degree(value, 0))

    def differentiate(
        self,
        targets: Sequence[tf.Tensor],
        sources: Sequence[tf.Tensor | tf.Variable],
        recording: contextlib.AbstractContextManager[object],
        gradients_of: Callable[[list[tf.Tensor], list[tf.Tensor | tf.Variable]], list[Gradient]],
    ) -> list[Gradient]:
        """Computes gradients, and scales those of variables for the step's all-reduce.

        Args:
            targets: The losses.
            sources: What to differentiate by.
            recording: A context in which new operations are differentiated too.
            gradients_of: Differentiates.
        """
        of_variables = not any(isinstance(source, tf.Tensor) for source in sources)
        with recording, self._analysis.afresh():
            losses = [
                self._loss(target, is_scaled=of_variables or len(targets) > 1) for target in targets
            ]
            by = [
                self.convert(each, lambda value: value)
                if isinstance(each, tf.Tensor)
                else Value(each, Dependence())
                for each in sources
            ]
        # The gradient of a source that was rebuilt may reach the original or the copy.
        copies = [
            position for position, source in enumerate(by) if source.tensor is not sources[position]
        ]
        with using(None):
            found = gradients_of(
                [loss.tensor for loss in losses],
                [*sources, *(by[position].tensor for position in copies)],
            )
        gradients = found[: len(sources)]
        for position, of_copy in zip(copies, found[len(sources) :], strict=True):
            gradients[position] = gradients[position] if of_copy is None else of_copy
        if of_variables:
            gradients = [
                self._with_whole_slices(grad) if isinstance(grad, tf.IndexedSlices) else grad
                for grad in gradients
            ]
        term = losses[0].dependence
        degree, factor = term.scale
        partial = Dependence(Form.PARTIAL, degree, factor)
        for gradient, source in zip(gradients, by, strict=True):
            if isinstance(gradient, tf.IndexedSlices):
                self._label_slices(gradient, partial)
            elif gradient is not None and source.dependence.form is Form.SAMPLES:
                given = source.dependence
                label(
                    gradient,
                    given.but(
                        degree=degree - 1 - given.degree,
                        factor=factor / given.factor,
                        constants=None,
                    ),
                )
            elif (
                gradient is not None
                and isinstance(source.tensor, tf.Tensor)
                and (term.is_invariant or source.dependence.is_random)
            ):
                # At points of its own.
                label(gradient, Dependence(is_random=term.is_random or source.dependence.is_random))
            elif gradient is not None:
                label(gradient, partial)
        if of_variables and tf.compat.v1.get_default_graph() is self._graph:
            self._analysis.group(
                [gradient for gradient in gradients if isinstance(gradient, tf.Tensor)]
            )
        return gradients

    def _loss(self, target: tf.Tensor, *, is_scaled: bool) -> Value:
        def conversion(value: Value) -> Value:
            if value.dependence.form not in (Form.SHARED, Form.SAMPLES, Form.PARTIAL):
                value = self._analysis.exact(value)
            if value.dependence.form is Form.SAMPLES and target.shape.rank is None and is_scaled:
                self.replica.warn(
                    "the shape of its loss is unknown, so one value per sample is assumed"
                )
            is_rebuilt = value.tensor is not target
            value = Value(
                value.tensor, self.conversions.settle(value.dependence.as_term(), is_loss=is_scaled)
            )
            if is_scaled:
                self.replica.log(
                    "neither a plain mean nor a plain sum over the samples"
                    if is_rebuilt
                    else value.dependence.describe()
                )
            # A nested `tf.function` is cached, and cannot see the share of later steps: its
            # gradients are scaled outside.
            if (is_scaled or is_rebuilt) and self.replica.can_scale():
                return self.conversions.rescale(value, self.conversions.step_degree)
            return value

        return self.convert(target, conversion)

    def _lookups(self, gradient: tf.IndexedSlices) -> list[Lookup]:
        """Returns the lookups behind a sparse gradient.

        They are recorded for its all-reduce, unless concatenating the slices is already correct.
        """
        if noted := lookups_of(gradient):
            return noted
        replica = self.replica
        count = replica.static_count if replica.has_static_sizes else None
        with using(None):
            lookups = LookupFinder(
                self.sources.recorder, self._is_shared, count, replica.warn_of_slices
            ).find(gradient.indices)
        # With static sizes, another rank may decide otherwise, and all must send the same kind of
        # keys.
        if replica.has_static_sizes or any(
            lookup.sharing is not Sharing.PER_SAMPLE for lookup in lookups
        ):
            note_lookups(gradient, lookups)
        return lookups

    def _is_shared(self, indices: tf.Tensor) -> bool:
        dependence = self._analysis.peek(indices)
        if dependence is None:  # such as the length of a tensor that had to be rebuilt
            with contextlib.suppress(CannotConvertError, UnsupportedStepError):
                dependence = self._analysis.resolve(indices).dependence
        return dependence is not None and dependence.is_invariant

    def _label_slices(self, gradient: tf.IndexedSlices, partial: Dependence) -> None:
        """Labels an embedding's gradient slices: per-sample, unless the lookup is shared."""
        kinds = {lookup.sharing for lookup in self._lookups(gradient)}
        is_shared = kinds == {Sharing.SHARED}
        label(
            gradient.values,
            partial if is_shared else partial.but(form=Form.SAMPLES, degree=partial.degree - 1),
        )
        label(gradient.indices, Dependence(Form.SHARED if is_shared else Form.SAMPLES))

    def _with_whole_slices(self, gradient: tf.IndexedSlices) -> tf.IndexedSlices:
        """Gives one replica the sums of the shared slices, and the others zeros.

        This applies to a table with both shared and per-sample lookups.

        Then every slice is whole on one replica, like those of samples, and a custom step may clip
        it.
        """
        lookups = self._lookups(gradient)
        kinds = {lookup.sharing for lookup in lookups}
        if not self.replica.averages or kinds in ({Sharing.SHARED}, {Sharing.PER_SAMPLE}):
            return gradient
        shared = [index for index, lookup in enumerate(lookups) if lookup.sharing is Sharing.SHARED]
        has_fixed_sizes = all(lookups[index].indices.shape.is_fully_defined() for index in shared)
        if (
            Sharing.UNIQUE in kinds
            or not has_fixed_sizes
            or self.replica.has_static_sizes
            or not self.replica.can_communicate()
        ):
            self._partial_slices[id(gradient.indices)] = gradient
            return gradient
        with using(None):
            parts = tf.split(
                gradient.values,
                tf.stack([tf.size(lookup.indices) for lookup in lookups]),
                num=len(lookups),
            )
            for index in shared:
                parts[index].set_shape([*lookups[index].indices.shape, *gradient.shape[1:]])
                parts[index] = self.conversions.on_one_replica(parts[index])
            return tf.IndexedSlices(tf.concat(parts, 0), gradient.indices, gradient.dense_shape)

    def for_optimizer(self, gradient: Gradient, *, is_reduced: bool) -> Gradient:
        """Scales a gradient for the step's all-reduce, or as in one process if it `is_reduced`."""
        if isinstance(gradient, tf.IndexedSlices):
            # The indices may have passed a function or an identity since the tape.
            self._lookups(gradient)
            if (
                self._partial_slices.get(id(gradient.indices), gradient).values
                is not gradient.values
            ):
                self.replica.warn(
                    "it changes slices of a sparse gradient of which each replica has a part; "
                    "clip in the optimizer"
                )
            values = self.convert(
                gradient.values, lambda value: self._gradient(value, is_reduced=is_reduced)
            )
            return (
                gradient
                if values is gradient.values
                else tf.IndexedSlices(values, gradient.indices, gradient.dense_shape)
            )
        if not isinstance(gradient, tf.Tensor):
            return gradient
        return self.convert(gradient, lambda value: self._gradient(value, is_reduced=is_reduced))

    def _gradient(self, value: Value, *, is_reduced: bool) -> tf.Tensor:
        dependence, degree = value.dependence, self.conversions.step_degree
        if dependence.is_constant and not dependence.is_zero and tf.executing_eagerly():
            self.replica.warn(
                "its gradients were changed outside of TensorFlow, separately on each replica"
            )
        if dependence.form is Form.SAMPLES:
            return (
                value.tensor
                if is_reduced
                else self.conversions.rescale(
                    Value(value.tensor, dependence.as_term()), degree
                ).tensor
            )
        return (
            self._analysis.exact(value).tensor
            if is_reduced
            else self.as_degree(value, degree).tensor
        )

    def for_all_reduce(self, given: object, *, is_mean: bool) -> tuple[object, Dependence]:
        """What to put into an all-reduce that the user wrote, and what comes out.

        The sum of the replicas' means is `replicas` times the mean of one process, and the mean of
        their sums as much less than its sum. That factor is divided out wherever the result leaves
        the step, unless the user has done so.
        """
        if not isinstance(given, tf.Tensor | tf.IndexedSlices):
            return given, Dependence()
        value, replicas = (
            self.convert(getattr(given, "values", given), lambda value: value),
            self.replica.replicas,
        )
        found = (
            value.dependence.as_term() if isinstance(given, tf.IndexedSlices) else value.dependence
        )
        tensor, result = value.tensor, Dependence()
        if found.form is Form.PARTIAL and found.degree in (0, 1) and tensor.dtype.is_floating:
            if found.degree == 0:
                # The factor `share * replicas` is 1 if the batch divides evenly.
                tensor = multiply(tensor, self.replica.share * replicas)
            factor = found.scale[1] * replicas ** (1 - found.degree - is_mean)
            result = result if math.isclose(factor, 1) else Dependence(Form.PARTIAL, factor=factor)
        return tf.IndexedSlices(tensor, given.indices, given.dense_shape) if isinstance(
            given, tf.IndexedSlices
        ) else tensor, result

    def for_variable(
        self, copy: tf.Variable, update: tf.Tensor | tf.IndexedSlices
    ) -> tuple[tf.Tensor | tf.IndexedSlices, bool]:
        """Returns the update of a replica's copy, and whether to average copies after the step."""
        # Slices with labeled indices are a sparse gradient.
        if isinstance(update, tf.IndexedSlices) and label_of(update.indices) is not None:
            term = self.convert(
                update.values,
                lambda value: self.conversions.rescale(
                    Value(value.tensor, value.dependence.as_term()), 0
                ),
            )
            return tf.IndexedSlices(term.tensor, update.indices, update.dense_shape), True
        tensor = update.values if isinstance(update, tf.IndexedSlices) else update
        value = self.convert(tensor, lambda value: self._written(copy, value))
        is_local = not value.dependence.is_invariant
        if is_local:
            self.sources.note_write(copy.handle, Dependence(Form.PARTIAL))
        if isinstance(update, tf.IndexedSlices):
            if not self._analysis.is_invariant(update.indices):
                self._refuse_samples(copy, is_certain=True)
            return tf.IndexedSlices(value.tensor, update.indices, update.dense_shape), is_local
        return value.tensor, is_local

    def _written(self, copy: tf.Variable, value: Value) -> Value:
        dependence = value.dependence
        if dependence.form is Form.SAMPLES:
            self._refuse_samples(copy, is_certain=not dependence.assumption)
            return value
        if not (dependence.is_invariant and dependence.is_random):
            return self.as_degree(value, 0)
        if self.replica.can_communicate():
            # One process would draw only once, so all replicas take the first one's draw.
            return Value(self.conversions.first(value.tensor), Dependence())
        self.replica.warn(
            "it writes random numbers into a variable inside a branch or loop, where each "
            "replica draws its own"
        )
        return Value(value.tensor, Dependence(Form.PARTIAL))

    def _refuse_samples(self, copy: tf.Variable, *, is_certain: bool) -> None:
        if not is_certain:
            self.replica.warn(
                "it may keep values of single samples in a variable, of which replicas' copies "
                "are averaged"
            )
            return
        raise UnsupportedStepError(
            "The step keeps values of single samples in a variable, and each replica sees only "
            "its own. First collect them with tf.distribute.get_replica_context().all_gather. To "
            f"average the replicas' copies instead, {OVERRIDE}.",
            variable=copy.name,
            shape=copy.shape,
        )

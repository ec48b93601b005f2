"""The all-reduce of a model's gradients, which optimizers and tapes share."""

import dataclasses
import functools
import math
from collections.abc import Sequence

import tensorflow as tf
from tensorflow.python.eager import record

from tfdist._compat.variables import unwrap
from tfdist.arguments import check_number
from tfdist.attached import Field, Record
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Gradient
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.horovod.collectives import reduce_together
from tfdist.horovod.job import current_job
from tfdist.horovod.local_variables import LocalVariables
from tfdist.horovod.options import Average, Compression, Compressor, ReduceOp, resolve_op, Sum
from tfdist.horovod.ordering import run_collective, Shape
from tfdist.horovod.primitives import multiply
from tfdist.horovod.reduced import is_reduced, mark_reduced, signature_of
from tfdist.horovod.slices import patch_sparse_updates

Gradients = Sequence[Gradient | None]


class _VariableInfo(Record):
    """What tfdist attaches to a variable: how its gradient has been reduced."""

    has_been_reduced = Field[bool](False)
    is_local_in_tape = Field[bool](False)
    """Whether the script last received its gradient as that of a local variable."""


def has_been_reduced(variable: tf.Variable) -> bool:
    """Returns whether an all-reduce of the variable's gradient has been traced or run."""
    return _VariableInfo(unwrap(variable)).has_been_reduced


@dataclasses.dataclass(frozen=True)
class GradientReducer:
    """Reduces gradients by the arguments of a `DistributedOptimizer` or of a tape.

    ```
    Average   f / size * sum over ranks (gradient / f)      f is the predivide factor
    Sum       sum over ranks (gradient)
    local     gradient / size, with either operation        if it `scales_local`
    ```
    """

    compression: Compressor = Compression.none
    sparse_as_dense: bool = False
    op: ReduceOp = Average
    predivide_factor: float = 1.0
    scales_local: bool = True

    def __post_init__(self) -> None:
        factor = self.predivide_factor
        check_number("gradient_predivide_factor", factor, lambda f: f > 0, "a positive number")
        if resolve_op(self.op) != Average and factor != 1:
            raise InvalidArgumentError(
                "`gradient_predivide_factor` needs op=Average.", gradient_predivide_factor=factor
            )

    def for_script(
        self, gradients: Gradients, sources: Sequence[tf.Variable], local: LocalVariables
    ) -> Gradients:
        """Reduces gradients that the script may pass to a `DistributedOptimizer` afterwards."""
        reduced = self._reduce_shared(gradients, sources, local)
        for gradient, source in zip(reduced, sources, strict=True):
            if gradient is not None and current_job().size > 1:
                mark_reduced(gradient)
                mark_reduced(unwrap(source))
                _VariableInfo(unwrap(source)).is_local_in_tape = source in local
        return reduced

    def for_update(
        self,
        gradients: Gradients,
        variables: Sequence[tf.Variable],
        local: LocalVariables,
        *,
        is_clipped: bool,
    ) -> Gradients:
        """Reduces the gradients that are not known to come from `for_script`.

        Args:
            gradients: What an optimizer was given.
            variables: Their variables.
            local: Those that are not reduced.
            is_clipped: Whether the optimizer will clip the results.
        """
        pending = [
            None if gradient is None or is_reduced(gradient) else gradient for gradient in gradients
        ]
        # A tape has scaled these, and whatever the script has made of them belongs to this rank.
        pending = [
            None if _VariableInfo(unwrap(variable)).is_local_in_tape else gradient
            for gradient, variable in zip(pending, variables, strict=True)
        ]
        if all(gradient is None for gradient in pending):
            return gradients
        # The script may have changed reduced gradients. A second average leaves a tensor as it is,
        # but splits each slice into one for each rank, which changes their norm.
        op = resolve_op(self.op)
        may_all_be_reduced = op != Average and current_job().reduced_by_script.issuperset(
            signature_of(gradient)
            for gradient, variable in zip(pending, variables, strict=True)
            if gradient is not None and variable not in local
        )
        for gradient, variable in zip(pending, variables, strict=True):
            if gradient is None or variable in local:
                continue
            if not (may_all_be_reduced or is_reduced(unwrap(variable))):
                continue
            is_gathered = isinstance(gradient, tf.IndexedSlices) and not self.sparse_as_dense
            if op != Average or (is_gathered and is_clipped):
                raise UnsupportedError(
                    "These gradients may have been reduced already, and a second all-reduce would "
                    "change the update. Reduce them once: use a plain optimizer.",
                    op=op.name,
                )
        totals = self._reduce_shared(pending, variables, local)
        return [
            gradient if total is None else total
            for gradient, total in zip(gradients, totals, strict=True)
        ]

    def _reduce_shared(
        self, gradients: Gradients, sources: Sequence[tf.Variable], local: LocalVariables
    ) -> Gradients:
        """All-reduces the gradients of shared variables; those of `local` variables are not sent.

        Ranks may have different numbers of local variables.
        """
        shared = [index for index, source in enumerate(sources) if source not in local]
        own = {
            index: gradient
            for index, gradient in enumerate(gradients)
            if gradient is not None and sources[index] in local
        }
        size = current_job().size
        sent = [gradients[index] for index in shared]
        if own and size > 1:
            sent = _with_overflow_of(list(own.values()), sent)
        totals = self._reduce(sent, [sources[index] for index in shared])
        results = dict(zip(shared, totals, strict=True))
        for index, gradient in own.items():
            results[index] = _scaled(gradient, 1 / size if self.scales_local else 1)
            if isinstance(gradient, tf.IndexedSlices):
                patch_sparse_updates()
        return [results.get(index) for index in range(len(gradients))]

    def _reduce(self, gradients: Gradients, sources: Sequence[tf.Variable]) -> Gradients:
        present = {
            index: tf.convert_to_tensor(gradient)
            if self.sparse_as_dense or not isinstance(gradient, tf.IndexedSlices)
            else gradient
            for index, gradient in enumerate(gradients)
            if gradient is not None
        }
        for source in map(unwrap, sources):
            if isinstance(source, tf.Variable):
                _VariableInfo(source).has_been_reduced = True
        if any(isinstance(gradient, tf.IndexedSlices) for gradient in present.values()):
            patch_sparse_updates()
        if current_job().size == 1 or not present:
            totals = list(present.values())
        elif self._can_use_buckets(list(present.values()), sources):
            totals = self._in_buckets(present, [tf.TensorShape(one.shape) for one in sources])
        else:
            totals = reduce_together(
                present.values(),
                compression=self.compression,
                op=resolve_op(self.op),
                prescale_factor=1 / self.predivide_factor,
                postscale_factor=self.predivide_factor,
                name=f"gradients {list(present)}",
            )
        by_index = dict(zip(present, totals, strict=True))
        return [by_index.get(index) for index in range(len(gradients))]

    def _can_use_buckets(self, gradients: list[Gradient], sources: Sequence[tf.Variable]) -> bool:
        """Returns whether gradients can be fused into buckets for their all-reduce.

        Buckets support only sums and averages, with no compression or fp16. They need variables
        with static shapes, and no tape can differentiate through them.
        """
        tensors = tf.nest.flatten(gradients, expand_composites=True)
        return (
            resolve_op(self.op) in (Average, Sum)
            and self.compression in (Compression.none, Compression.fp16)
            and all(isinstance(unwrap(source), tf.Variable) for source in sources)
            and all(unwrap(source).shape.is_fully_defined() for source in sources)
            and not record.should_record_backprop(tensors)
        )

    def _in_buckets(
        self, gradients: dict[int, Gradient], shapes: Sequence[tf.TensorShape]
    ) -> list[Gradient]:
        job = current_job()
        compresses = self.compression is Compression.fp16
        group = job.fp16_group if compresses else job.group
        operands: list[tuple[str, Shape]] = []
        values = []
        for index, gradient in gradients.items():
            is_sparse = isinstance(gradient, tf.IndexedSlices)
            kind = f"{index}: {'sparse ' * is_sparse}{gradient.dtype.name}"
            operands.append((kind, shapes[index].as_list()))
            with tf.device(group.device or None):
                scaled = _scaled(gradient, 1 / self.predivide_factor)
                values.append([_with_shape(scaled, shapes[index])])

        op = resolve_op(self.op)
        state = ReducerState() if compresses else None  # float16 keeps no residuals in it
        # An optimizer gets the slices that one process would give it, duplicates included.
        send = functools.partial(group.all_reduce, values, state, merges_slices=False)
        purpose = f"reduce gradients ({op.name}{', fp16' * compresses})"
        factor = self.predivide_factor / job.size if op == Average else 1
        return [_scaled(total, factor) for total in run_collective(purpose, operands, send)]


def _with_overflow_of(own: list[Gradient], shared: Gradients) -> list[Gradient | None]:
    """Returns `shared`, with its first gradient set to NaN if a gradient in `own` is not finite.

    `own` holds the gradients of this rank's local variables, which are not reduced.

    Loss scaling then skips the step on all ranks. Otherwise their shared weights would diverge.
    """
    results = list(shared)
    first = next((index for index, gradient in enumerate(shared) if gradient is not None), None)
    if first is not None:
        flags = [tf.reduce_all(tf.math.is_finite(_values(gradient))) for gradient in own]
        factor = tf.where(tf.reduce_all(flags), 1.0, math.nan)
        values = _values(shared[first])
        results[first] = _with_values(shared[first], values * tf.cast(factor, values.dtype))
    return results


def _with_shape(gradient: Gradient, shape: tf.TensorShape) -> Gradient:
    """Puts a gradient on the current device, with the shape by which buckets are laid out."""
    if isinstance(gradient, tf.IndexedSlices):
        values = _with_shape(gradient.values, tf.TensorShape([None, *shape[1:]]))
        indices = _with_shape(gradient.indices, tf.TensorShape([None]))
        return tf.IndexedSlices(values, indices, tf.constant(shape.as_list(), indices.dtype))
    placed = tf.identity(gradient)
    placed.set_shape(shape)
    return placed


def _scaled(gradient: Gradient, factor: float) -> Gradient:
    return _with_values(gradient, multiply(_values(gradient), factor))


def _values(gradient: Gradient) -> tf.Tensor:
    return gradient.values if isinstance(gradient, tf.IndexedSlices) else gradient


def _with_values(gradient: Gradient, values: tf.Tensor) -> Gradient:
    if isinstance(gradient, tf.IndexedSlices):
        return tf.IndexedSlices(values, gradient.indices, gradient.dense_shape)
    return values

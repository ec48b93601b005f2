"""Refuses a step whose constants may stand for the replica count or the per-replica batch size.

Such a constant is right under `tf.distribute`, and wrong on the global batch. It cannot be told
from an unrelated constant with the same value, so a script that has read `num_replicas_in_sync`
must state whether its step describes one replica or the global batch.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import tensorflow as tf
from tensorflow.python.eager import context

from tfdist.graph.traversal import user_line
from tfdist.spmd.placement import is_sum, Sharded
from tfdist.spmd.plan import Plan
from tfdist.spmd.scheduling import walk
from tfdist.step.global_batch.replica_api import is_only_replica
from tfdist.step.global_batch.replica_count import CountUse
from tfdist.step.refusals import written_for_replicas

_PRODUCTS = ("Mul", "MulNoNan")
_QUOTIENTS = ("DivNoNan", "RealDiv")
_STATE_MODE = 'If the number means something else, give the strategy partition_steps="always"'
_DO_NOT_READ = (
    "If the number means something else, read `strategy.topology.num_replicas` in place of "
    "`num_replicas_in_sync`"
)


@dataclasses.dataclass(frozen=True)
class LocalConstants:
    """The numbers that one step must not divide its loss by.

    Attributes:
        step: The step's name.
        meanings: What each number may stand for.
        is_stated: Whether the user has stated that the step describes the global batch.
        factor: The number of replicas, if the step must not multiply by it either.
    """

    step: str
    meanings: dict[int, str]
    is_stated: bool
    factor: int | None = None

    def check_plan(self, plan: Plan) -> None:
        """Raises if a traced step scales a loss or a gradient by one of these numbers."""
        for node in walk(plan.block) if self.meanings else ():
            if node.op.type not in (*_PRODUCTS, *_QUOTIENTS):
                continue
            result = node.outputs[0]
            is_per_sample = isinstance(result.placement, Sharded) and len(result.shape or ()) == 1
            if result.shape == () or is_per_sample or is_sum(result.placement):
                operands = [_scalar(tensor) for tensor in node.op.inputs]
                if (divisor := self._divisor(node.op.type, operands)) is not None:
                    raise self._refusal(divisor, f" at {user_line(node.op)}")

    def check_operation(self, kind: str, inputs: Sequence[object]) -> None:
        """Raises if an eager product or quotient scales by one of these numbers."""
        if self.meanings and (divisor := self._divisor(kind, list(map(_scalar, inputs)))):
            raise self._refusal(divisor, "")

    def _divisor(self, kind: str, operands: Sequence[float | None]) -> int | None:
        if kind in _QUOTIENTS:
            divisors = [operands[1]]
        else:
            divisors = [1 / operand for operand in operands if operand]
            divisors += [operand for operand in operands if operand == self.factor]
        for number in self.meanings:
            # The factor may have been rounded to float16.
            if any(value and math.isclose(value, number, rel_tol=1e-3) for value in divisors):
                return number
        return None

    def _refusal(self, divisor: int, location: str) -> Exception:
        return written_for_replicas(
            self.step,
            f"scales by {divisor}{location}, which may be {self.meanings[divisor]}",
            _DO_NOT_READ if self.is_stated else _STATE_MODE,
        )


@contextlib.contextmanager
def checking_eagerly(constants: Callable[[], LocalConstants]) -> Iterator[None]:
    """Raises if an eager replica scales a scalar or a vector by one of the `LocalConstants`.

    `constants` is called each time, since the step may read the number of replicas as it runs.
    """

    def check(
        kind: str | bytes,
        inputs: Sequence[object],
        attrs: object,
        outputs: Sequence[tf.Tensor],
        *args: object,
        **kwargs: object,
    ) -> None:
        kind = kind.decode() if isinstance(kind, bytes) else kind
        if kind in (*_PRODUCTS, *_QUOTIENTS) and outputs[0].shape.rank in (0, 1):
            if is_only_replica():
                constants().check_operation(kind, inputs)

    context.context().add_op_callback(check)
    try:
        yield
    finally:
        context.context().remove_op_callback(check)


def local_constants(
    use: CountUse, replicas: int, batch_size: int | None, *, is_read_in_step: bool, is_stated: bool
) -> dict[int, str]:
    """Returns the numbers that may come from the number of replicas, with their meanings.

    Args:
        use: What the script has done with the number of replicas.
        replicas: That number.
        batch_size: The global size of a full batch, if it is known.
        is_read_in_step: Whether the step has read the number, and so received 1.
        is_stated: Whether the user has stated that the step describes the global batch. Then only
            a read without a visible use counts.
    """
    meanings = {}
    shard_size = per_replica_size(batch_size, use.replicas or replicas)
    if shard_size and (use.replicas or is_read_in_step) and not is_stated:
        meanings[shard_size] = "the per-replica batch size"
    if use.replicas > 1 and use.replicas != batch_size and (use.is_hidden or not is_stated):
        meanings[use.replicas] = "the number of replicas"
    meanings.pop(1, None)
    return meanings


def per_replica_size(batch_size: int | None, replicas: int) -> int | None:
    """Returns the size of each shard; None if the batch size is unknown or not divisible."""
    return None if batch_size is None or batch_size % replicas else batch_size // replicas


def has_per_replica_shape(plan: Plan, replicas: int, batch_size: int | None) -> bool:
    """Returns whether a step seems to have the per-replica batch size fixed in a shape.

    That is so if the plan's constants for the batch axis include that size, but not the global one.
    """
    size = per_replica_size(batch_size, replicas)
    return size is not None and size in plan.constants and batch_size not in plan.constants


def per_replica_shape_error(step: str) -> Exception:
    """Returns the error for a step that `has_per_replica_shape`."""
    reason = "has a shape that may hold the per-replica batch size"
    return written_for_replicas(step, reason, f"Use tf.shape(x)[0]. {_STATE_MODE}")


def _scalar(operand: object) -> float | None:
    if isinstance(operand, tf.Tensor) and operand.shape.rank != 0:
        return None
    value = tf.get_static_value(operand)
    is_number = value is not None and np.ndim(value) == 0 and not np.iscomplexobj(value)
    return float(value) if is_number else None

"""The reduce operations and the compressors that a script chooses from."""

import enum
from typing import Protocol

import tensorflow as tf

from tfdist.arguments import check_known
from tfdist.errors import InvalidArgumentError
from tfdist.horovod.refusals import refuse

__all__ = ["Adasum", "Average", "Compression", "Max", "Min", "Product", "Sum"]


class ReduceOp(enum.IntEnum):
    """How the values of the ranks are combined."""

    Average = 0
    Sum = 1
    Adasum = 2  # scripts name it in options that are off, so only its use is refused
    Min = 3
    Max = 4
    Product = 5


Average, Sum, Adasum, Min, Max, Product = ReduceOp


def resolve_op(op: ReduceOp | None, average: bool | None = None) -> ReduceOp:
    """Returns the operation that `op`, or the older argument `average`, asks for."""
    if op is None:
        return Average if average is None or average else Sum
    if average is not None:
        raise InvalidArgumentError("Pass either `op` or `average`.", op=op, average=average)
    check_known("op", op, list(ReduceOp))
    if op == Adasum:
        refuse("Adasum")
    return ReduceOp(op)


class Compressor(Protocol):
    """Converts a tensor before an all-reduce, and its sum afterwards."""

    def compress(self, tensor: tf.Tensor) -> tuple[tf.Tensor, object]: ...

    def decompress(self, tensor: tf.Tensor, context: object, /) -> tf.Tensor: ...


class NoneCompressor:
    """Leaves a tensor as it is."""

    @staticmethod
    def compress(tensor: tf.Tensor) -> tuple[tf.Tensor, object]:
        """Returns the tensor, and no context."""
        return tensor, None

    @staticmethod
    def decompress(tensor: tf.Tensor, context: object, /) -> tf.Tensor:
        """Returns the tensor."""
        return tensor


class FP16Compressor:
    """Casts floats to float16."""

    @staticmethod
    def compress(tensor: tf.Tensor) -> tuple[tf.Tensor, object]:
        """Returns the tensor to send, and its original dtype for `decompress`."""
        return tf.cast(tensor, tf.float16) if tensor.dtype.is_floating else tensor, tensor.dtype

    @staticmethod
    def decompress(tensor: tf.Tensor, dtype: object, /) -> tf.Tensor:
        """Casts a tensor back to its original dtype."""
        return tf.cast(tensor, dtype)


class Compression:
    """The values of each `compression` argument.

    Attributes:
        none: Values are sent as they are.
        fp16: Gradients travel between hosts as float16. `allreduce` rounds its values to it.
    """

    none: Compressor = NoneCompressor
    fp16: Compressor = FP16Compressor

"""Variables that each rank has for itself, such as its part of an embedding table."""

import tensorflow as tf

from tfdist._compat.variables import unwrap
from tfdist.attached import Field, Record
from tfdist.errors import ArgumentTypeError


class _LocalInfo(Record):
    """A variable or tensor that may have been registered as local."""

    is_local = Field[bool](False)


def is_local(variable: tf.Variable) -> bool:
    """Returns whether a variable was registered with any optimizer, tape or callback."""
    return _LocalInfo(unwrap(variable)).is_local


class LocalVariables:
    """A set of variables or tensors, by identity."""

    def __init__(self) -> None:
        self._by_id: dict[int, tf.Variable] = {}

    def add(self, variable: tf.Variable) -> None:
        """Registers a variable."""
        value = unwrap(variable)
        if not tf.is_tensor(value):
            raise ArgumentTypeError(
                "Register one variable at a time, such as each of `layer.trainable_weights`.",
                variable=type(variable).__name__,
            )
        self._by_id[id(value)] = value
        _LocalInfo(value).is_local = True

    def __contains__(self, variable: tf.Variable) -> bool:
        return id(unwrap(variable)) in self._by_id

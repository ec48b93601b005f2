"""Errors of tfdist that a script can also catch by the types that Horovod raises."""

import tensorflow as tf

from tfdist.errors import (
    InvalidArgumentError,
    RankMismatchError,
    TfdistError,
    UnsupportedError,
    UsageError,
)


class _FailedPreconditionError(TfdistError, tf.errors.FailedPreconditionError):
    """What Horovod's operations raise for operands that they cannot take."""

    def __init__(self, *arguments: object, **received: object) -> None:
        # A Keras layer creates such an error again, as (node_def, op, message, error_code).
        message = str(arguments[2] if len(arguments) > 2 else arguments[0])
        text = str(TfdistError(message, **received))
        tf.errors.FailedPreconditionError.__init__(self, None, None, text)
        self.args = (text,)
        self.description = message
        self.received = received

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), self.args, {"description": self.description, "received": self.received}


class HorovodRankMismatchError(_FailedPreconditionError, RankMismatchError):
    """The ranks have called different collectives, or one has left."""


class ScalarGatherError(_FailedPreconditionError, InvalidArgumentError):
    """An all-gather was given a scalar."""


class NotInitializedError(_FailedPreconditionError, UsageError, ValueError):
    """`init` was not called. Scripts test for that by catching `ValueError`, as in Horovod."""


class NotSupportedError(UnsupportedError, NotImplementedError):
    """A collective cannot be done with these arguments."""


class RefusedNameError(NotSupportedError, AttributeError):
    """A name of Horovod's API is not supported.

    This is an `AttributeError`, so that a script can test for the name with `hasattr`.
    """


class RefusedImportError(UnsupportedError, ImportError):
    """A module of Horovod is not supported. A script can catch this as an `ImportError`."""

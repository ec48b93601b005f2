"""The errors that tfdist raises.

Each derives from the built-in type that a caller would expect, so `except ValueError` works.
"""


class TfdistError(Exception):
    """The base class of all errors of tfdist.

    Args:
        message: What is wrong, and what to do about it.
        **received: The values at fault, which are appended to the message.

    Attributes:
        description: The message without these values.
        received: These values, by name.

    Example:
        >>> error = InvalidArgumentError("`steps` must be 1 or more.", steps=0)
        >>> str(error), error.received
        ('`steps` must be 1 or more. Received: steps=0.', {'steps': 0})
    """

    ag_pass_through = True  # AutoGraph would replace it by an error of its own

    def __init__(self, message: str = "", /, **received: object) -> None:
        facts = ", ".join(f"{name}={value!r}" for name, value in received.items())
        super().__init__(f"{message} Received: {facts}." if received else message)
        self.description = message
        self.received = received


class InvalidArgumentError(TfdistError, ValueError):
    """An argument, option or environment variable has a value that is not allowed."""


class ArgumentTypeError(TfdistError, TypeError):
    """An argument has the wrong type, or was given twice."""


class UnsupportedError(TfdistError, ValueError):
    """A model, optimizer, dataset or callback cannot be distributed as it is."""


class UnsupportedStepError(UnsupportedError):
    """A training, test or prediction step would not give the result of one process."""


class CompilationError(UnsupportedError):
    """XLA cannot compile a step that was given `jit_compile=True`."""


class IncompatibleFeaturesError(UnsupportedError):
    """Features cannot be used together.

    The keys of `received` are the lower-case names of the conflicting members of
    `tfdist.compatibility.Feature`.
    """


class IncompatibleArgumentsError(IncompatibleFeaturesError, InvalidArgumentError):
    """Arguments of the strategy contradict each other. `received` has them by name."""


class CheckpointError(TfdistError, ValueError):
    """A checkpoint or other file is damaged, does not fit the model, or cannot be written."""


class UsageError(TfdistError, RuntimeError):
    """A call came at the wrong time, such as after TensorFlow has started or outside of `fit`."""


class LaunchError(TfdistError, RuntimeError):
    """The job cannot start correctly with its launcher, backend, devices or packages."""


class RankMismatchError(TfdistError, RuntimeError):
    """The ranks of a job disagree on their actions, settings or data, or one has left.

    Example:
        >>> try:
        ...     history = model.fit(x, y, verbose=0)
        ... except tfdist.RankMismatchError as error:  # on all ranks
        ...     print(error)
    """


class CommunicationError(TfdistError, ConnectionError):
    """Another rank cannot be reached."""


class StateLostError(TfdistError, RuntimeError):
    """An elastic job has lost every copy of some state, and must restart from a checkpoint."""


class MissingPackageError(TfdistError, ImportError):
    """A feature needs a package of one of tfdist's extras."""


class RollbackLimitError(TfdistError, RuntimeError):
    """Training still diverges after as many rollbacks as are allowed."""


class DivergenceError(TfdistError, ValueError):
    """Training has produced NaN or infinity, and cannot continue."""

"""Hides tfdist's frames in tracebacks, unless Keras's traceback filtering is turned off."""

import functools
import re
from collections.abc import Callable
from types import TracebackType
from typing import ParamSpec, TypeVar

import tensorflow as tf

from tfdist._compat.locations import filters_tracebacks
from tfdist.graph.user_code import Owner, owner_of_file

_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")
# TensorFlow lists where an operation was defined, and AutoGraph adds each line's source.
_FRAME_IN_MESSAGE = re.compile(
    r'^( *)File "(.*)", line \d+, in .*\n(?:\1 +.*\n|\n(?= *File))?', re.M
)
_WRAPPING_MODULES = ("/contextlib.py", "/threading.py")


def filter_traceback(function: Callable[_Parameters, _Result]) -> Callable[_Parameters, _Result]:
    """Decorates an entry point, so that its errors show the user's frames."""

    @functools.wraps(function)
    def call(*args: _Parameters.args, **kwargs: _Parameters.kwargs) -> _Result:
        try:
            return function(*args, **kwargs)
        except Exception as error:
            if filters_tracebacks():
                _filter_error(error, set())
            raise

    return call


def _filter_error(error: BaseException | None, seen: set[int]) -> None:
    if error is None or id(error) in seen:
        return
    seen.add(id(error))
    error.__traceback__ = _filtered(error.__traceback__)
    if isinstance(error, tf.errors.OpError):
        error._message = _FRAME_IN_MESSAGE.sub(_unless_hidden, error.message)
    _filter_error(error.__cause__ or error.__context__, seen)


def _filtered(entry: TracebackType | None) -> TracebackType | None:
    shown = []
    while entry is not None:
        if not _is_hidden(entry.tb_frame.f_code.co_filename):
            shown.append(entry)
        entry = entry.tb_next
    result = None
    for entry in reversed(shown):
        result = TracebackType(result, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
    return result


def _unless_hidden(frame: re.Match[str]) -> str:
    return "" if _is_hidden(frame[2]) else frame[0]


def _is_hidden(path: str) -> bool:
    owner = owner_of_file(path)
    return owner is Owner.TFDIST or (owner is Owner.PYTHON and path.endswith(_WRAPPING_MODULES))

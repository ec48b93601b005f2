"""Lets a timer learn which callback Keras is calling, without changing any callback."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Sequence

from tfdist._compat.keras_version import keras
from tfdist.attached import Field, Record
from tfdist.integration.fit.hooks import CallbackTimer


class HelperInfo(Record):
    """What tfdist attaches to a helper callback that it adds on behalf of another callback.

    The helper's time is counted as that of its `owner`.
    """

    owner = Field[object](None)


def owner_of(callback: keras.callbacks.Callback) -> object:
    """Returns the callback that a helper works for, or else the callback itself."""
    return HelperInfo.owner.get_own(callback, callback)


class TimedCallbacks(list["keras.callbacks.Callback"]):
    """A list of callbacks that tells timers how long a loop over it spends on each callback.

    It replaces the list within a `CallbackList`, since Keras runs every hook in such a loop.
    Wrapping the callbacks instead would hide their classes, and replacing their methods would add
    attributes that checkpoints save.
    """

    def __init__(
        self, callbacks: Iterable[keras.callbacks.Callback], timers: Sequence[CallbackTimer]
    ) -> None:
        super().__init__(callbacks)
        self._timers = timers
        self._thread = threading.get_ident()

    def __iter__(self) -> Iterator[keras.callbacks.Callback]:
        # Keras 3 runs some hooks in other threads, for which training does not wait.
        timers = self._timers if threading.get_ident() == self._thread else ()
        for callback in super().__iter__():
            for timer in timers:
                timer.enter_callback(callback)
            try:
                yield callback
            finally:
                for timer in timers:
                    timer.leave_callback()

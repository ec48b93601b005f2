"""Starts the worker processes of a PyTorch `DataLoader` from one of tf.data's threads."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import Future
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch.utils.data import DataLoader


def iterate(loader: DataLoader) -> Iterator[object]:
    """Returns `iter(loader)`, with its workers forked from a Python thread.

    A process that is forked from a native thread, such as one of tf.data's, can fail while Python
    shuts down, and exit with code 1. If PyTorch notices that exit, it raises an error in the
    training thread.
    """
    if not loader.num_workers:
        return iter(loader)
    started: Future[Iterator[object]] = Future()

    def start() -> None:
        try:
            started.set_result(iter(loader))
        except BaseException as error:
            started.set_exception(error)

    # Not a thread of an executor, which the worker would try to join when it exits.
    thread = threading.Thread(target=start, name="tfdist-start-workers")
    thread.start()
    thread.join()
    return started.result()

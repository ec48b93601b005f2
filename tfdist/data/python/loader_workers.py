"""Starts the worker processes of a PyTorch `DataLoader` from one of tf.data's threads."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import Future
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch.utils.data import DataLoader


def iterate(loader: DataLoader) -> Iterator[object]:
    """Returns `iter(loader)`, with workers that are forked from a thread of Python.

    A process that is forked from another kind of thread can fail in Python's shutdown, and exit
    with code 1. PyTorch then raises in the training thread, if that notices the exit first.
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

"""Lets a rank that saves a model read sharded optimizer state, one variable at a time."""

import contextlib
import functools
from collections.abc import Iterator, Sequence

import numpy as np
import tensorflow as tf
from tensorflow.python.ops.resource_variable_ops import ResourceVariable

from tfdist.comm.process_group import ProcessGroup
from tfdist.state.placement import Owned, placement_of

_DONE = -1


class OnDemandState:
    """Serves sharded slots to the ranks that save them.

    In each round every rank names the slot that it needs, or says that it is done. Then the owners
    broadcast those slots.
    """

    def __init__(self, slots: Sequence[tf.Variable], group: ProcessGroup) -> None:
        placed = [(slot, placement_of(slot)) for slot in slots]
        self._slots = [
            (slot, placement)
            for slot, placement in placed
            if isinstance(placement, Owned) and placement.fetch is None
        ]
        self._group = group
        self._is_broken = False
        self._last: dict[int, tf.Variable] = {}

    @contextlib.contextmanager
    def readable(self) -> Iterator[None]:
        """Returns a context in which any rank can read the slots. A nested context does nothing.

        This is a collective: every rank must enter it. No rank leaves the context until all ranks
        have finished reading.
        """
        if not self._slots:
            yield
            return
        self._group.barrier(
            lambda: "save the sharded optimizer state; within `fit`, all ranks must save"
        )
        for index, (_, placement) in enumerate(self._slots):
            placement.fetch = functools.partial(self._fetch, index)
        try:
            yield
        except (KeyboardInterrupt, SystemExit):
            self._is_broken = True
            raise
        finally:
            for _, placement in self._slots:
                placement.fetch = None
            while not self._is_broken and self._round(_DONE):  # also if this rank's disk is full
                pass

    def _fetch(self, index: int) -> tf.Variable:
        if index not in self._last:
            self._round(index)
        return self._last[index]

    def _round(self, wanted: int) -> bool:
        """Tells all ranks which slot this rank wants, and takes part in sending the wanted slots.

        Returns False if every rank has passed `_DONE`, and otherwise True.
        """
        self._last = {}
        self._is_broken = True
        purpose = "serve optimizer state to the ranks that save"
        indices = set(self._group.all_gather_stacked(np.array(wanted), purpose).tolist())
        for index in sorted(indices - {_DONE}):
            slot, placement = self._slots[index]
            if index == wanted:
                # Unlike `tf.Variable`, this class is not distributed by the strategy.
                with tf.device("CPU:0"):
                    self._last[index] = ResourceVariable(
                        tf.zeros(slot.shape, slot.dtype), trainable=False
                    )
            placement.gather_into(slot, self._group, [self._last[index]] if index == wanted else [])
        self._is_broken = False
        return indices != {_DONE}

"""A fake backend and a fake coordinator."""

import threading
import time

from tfdist.comm.backends.local import LocalBackend


class Doubling(LocalBackend):
    """Stands for two ranks with equal tensors."""

    size = 2

    def __init__(self):
        self.buckets = []

    def all_reduce(self, tensors, name):
        self.buckets.append(
            [(tensor.dtype.name, tensor.shape.num_elements()) for tensor in tensors]
        )
        return [2 * tensor for tensor in tensors]


class FakeCoordinator:
    """A coordinator that records its barriers, and how many of them overlap."""

    def __init__(self, duration_s=0.0):
        self.purposes = []
        self.overlaps = 0
        self.ended = 0
        self._duration_s = duration_s
        self._lock = threading.Lock()

    def barrier(self, purpose, value=0, fingerprint=0):
        self.overlaps += not self._lock.acquire(blocking=False)
        self.purposes.append(purpose)
        time.sleep(self._duration_s)
        self.ended += 1
        if self._lock.locked():
            self._lock.release()
        return 2 * value

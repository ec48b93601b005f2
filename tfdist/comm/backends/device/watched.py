"""Puts the device collectives of another library, Horovod, under the watchdog."""

from collections.abc import Sequence

import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.device.watchdog import start_watchdog, Watchdog
from tfdist.comm.backends.subgroup import Subgroup


class WatchedBackend(Backend):
    """Adds a time-out to the collectives of a backend that has no point-to-point transport."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._watchdog = start_watchdog()
        self.name = backend.name
        self.members = backend.members
        self.in_order = backend.in_order
        self.has_subgroups = backend.has_subgroups
        self.has_gpu_kernels = backend.has_gpu_kernels
        self.device_subgroups: list[Subgroup] = []

    @property
    def size(self) -> int:  # type: ignore[override]
        return self._backend.size

    @property
    def host(self) -> Backend:
        return self._backend

    def all_reduce(self, tensors: list[tf.Tensor], name: str) -> list[tf.Tensor]:
        return self._watchdog.watch(name, tensors, lambda: self._backend.all_reduce(tensors, name))

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._watchdog.watch(name, [tensor], lambda: self._backend.all_gather(tensor, name))

    def group(self, groups: Sequence[Sequence[int]]) -> Subgroup:
        subgroup = _WatchedSubgroup(self._backend.group(groups), self._watchdog)
        self.device_subgroups.append(subgroup)
        return subgroup


class _WatchedSubgroup(Subgroup):
    def __init__(self, group: Subgroup, watchdog: Watchdog) -> None:
        self._group = group
        self._watchdog = watchdog
        self.size = group.size
        self.rank = group.rank

    def reduce_scatter(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._watchdog.watch(
            name, [tensor], lambda: self._group.reduce_scatter(tensor, name)
        )

    def all_reduce(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._watchdog.watch(name, [tensor], lambda: self._group.all_reduce(tensor, name))

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._watchdog.watch(name, [tensor], lambda: self._group.all_gather(tensor, name))

    def all_to_all(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._watchdog.watch(name, [tensor], lambda: self._group.all_to_all(tensor, name))

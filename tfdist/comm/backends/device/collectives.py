"""TensorFlow's collectives on a group of devices: NCCL on GPUs, its own ring on CPUs."""

import functools
import itertools
import zlib
from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist.comm.backends.device.abort_check import AbortCheck
from tfdist.comm.backends.device.watchdog import start_watchdog
from tfdist.comm.backends.splitting import run_in_parts
from tfdist.comm.tensors import shape_on_host, variable_on
from tfdist.xla.scopes import outside_xla

_FIRST_GROUP_KEY = 2**20  # TensorFlow's own strategies count from 1
_FIRST_LOCAL_KEY = 2**30
_NUM_KEYS = 2**31 - 1
_PRIME = 1_000_003
_SUM = {"merge_op": "Add", "final_op": "Id"}


class Collectives:
    """Creates the groups of a job, and keeps their collectives in one order on each device.

    NCCL deadlocks if two ranks start collectives in different orders. Each collective takes its
    device's ordering token, a variable, so that TensorFlow keeps the order of the program on a
    device, and leaves the devices independent.
    """

    _keys = itertools.count(_FIRST_GROUP_KEY)  # process-wide, as TensorFlow's group keys are

    def __init__(self, devices: Sequence[str]) -> None:
        self.devices = list(devices)
        self.watchdog = start_watchdog()
        self.tokens = {device: variable_on(device, 0.0, tf.float32) for device in devices}
        self.abort_check = AbortCheck(self._local_key("abort check"))

    def group(
        self, devices: Sequence[str], size: int, number: int = 0, count: int = 1
    ) -> "CollectiveGroup":
        """Creates group `number` out of `count` disjoint groups.

        The group has `size` devices, of which `devices` belong to this process.

        All processes must create their groups in the same order.
        """
        # Taking the keys of all groups keeps the counter equal in all processes.
        keys = list(itertools.islice(self._keys, count))
        return CollectiveGroup(self, devices, size, keys[number])

    def local_group(self) -> "CollectiveGroup":
        """Creates a group of this process's devices, without the other processes."""
        return CollectiveGroup(self, self.devices, len(self.devices), self._local_key("devices"))

    def _local_key(self, purpose: str) -> int:
        """Derives the key of a process-local group from the full names of its devices."""
        names = " ".join([purpose, *(token.device for token in self.tokens.values())])
        return _FIRST_LOCAL_KEY + zlib.crc32(names.encode()) % _FIRST_LOCAL_KEY


class CollectiveGroup:
    """Collectives on flat tensors of equal length, one per local device in the group.

    With several local devices, a collective must run in a graph, since each device waits for the
    other devices. `name` is the same on all ranks.
    """

    def __init__(
        self, collectives: Collectives, devices: Sequence[str], size: int, key: int
    ) -> None:
        self.collectives = collectives
        self.devices = list(devices)
        self.size = size
        self.key = key

    def all_reduce(self, tensors: Sequence[tf.Tensor], name: str) -> list[tf.Tensor]:
        run = functools.partial(self._run, tf.raw_ops.CollectiveReduceV2, **_SUM)
        return run_in_parts(run, tensors, name)

    def reduce_scatter(self, tensors: Sequence[tf.Tensor], name: str) -> list[tf.Tensor]:
        """Sums the tensors and gives each device its shard; needs NCCL."""
        run = functools.partial(self._run, tf.raw_ops.CollectiveReduceScatterV2, **_SUM)
        return run_in_parts(run, tensors, name, input_shards=self.size)

    def all_gather(self, tensors: Sequence[tf.Tensor], name: str) -> list[tf.Tensor]:
        run = functools.partial(self._run, tf.raw_ops.CollectiveGatherV2)
        return run_in_parts(run, tensors, name, output_shards=self.size)

    def _run(
        self,
        operation: Callable[..., tf.Tensor],
        tensors: Sequence[tf.Tensor],
        name: str,
        **options: str,
    ) -> list[tf.Tensor]:
        def launch(device: str, tensor: tf.Tensor) -> tf.Tensor:
            with tf.device(device):
                return operation(
                    input=tensor,
                    group_size=self.size,
                    group_key=self.key,
                    instance_key=instance_key,
                    ordering_token=[self.collectives.tokens[device].handle],
                    communication_hint="nccl",  # CPUs ignore it
                    **options,
                )

        def launch_all() -> list[tf.Tensor]:
            results = [
                launch(device, tensor) for device, tensor in zip(self.devices, tensors, strict=True)
            ]
            if "GPU" not in self.devices[0]:  # the ring over CPUs reports an abort itself
                return results
            return self.collectives.abort_check.guard(results)

        with outside_xla():
            instance_key = _instance_key(f"{operation.__name__} {name}", tensors[0])
            return self.collectives.watchdog.watch(name, tensors, launch_all)


def _instance_key(name: str, tensor: tf.Tensor) -> int | tf.Tensor:
    """Returns a collective's instance key, which TensorFlow ties to one shape and dtype.

    The key is the same whether or not a rank knows the tensor's length while tracing.
    """
    start = zlib.crc32(f"{name} {tensor.dtype.name}".encode())
    length = tensor.shape.num_elements()
    if length is not None:
        return (start + _PRIME * int(length)) % _NUM_KEYS
    shape = shape_on_host(tensor)
    with tf.device("CPU:0"):
        return tf.cast((start + _PRIME * tf.reduce_prod(shape)) % _NUM_KEYS, tf.int32)

"""Tensor collectives by Horovod."""

import functools
import os
import re
import socket
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import ClassVar

import tensorflow as tf

from tfdist.cluster.devices import may_find_gpus
from tfdist.cluster.launch import Launch
from tfdist.cluster.topology import has_cores_to_spare
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.horovod.control_plane import create_control_planes, HorovodControlPlane
from tfdist.comm.backends.membership import Membership
from tfdist.comm.backends.p2p.backend import call_on_host
from tfdist.comm.backends.splitting import all_gather_within_limit, run_in_parts
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.backends.tcp.backend import connect_members
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.transport import TcpTransport
from tfdist.comm.tensors import host_variable
from tfdist.errors import InvalidArgumentError, LaunchError

_GPU_FUSION_BYTES = 4 * 2**20
_SMALL = 64
"""The largest number of elements for which a tensor is always hidden from constant folding.

Such a small tensor may be computed from shapes, which TensorFlow also folds into constants.
"""


class HorovodBackend(Backend):
    """The backend for processes started by `horovodrun`.

    It uses only Horovod's operations, never its Keras layer, which does nothing under Keras 3.
    Horovod matches tensors across ranks by name, so no order is imposed. Names omit scopes: Keras
    numbers those by the models and optimizers that each process created.
    """

    name = "horovod"
    # Process-wide: Horovod allows each set of ranks only once, whatever the number of strategies.
    _process_sets: ClassVar[dict[tuple[int, ...], object]] = {}

    def __init__(self, hvd: ModuleType, control: ControlPlane) -> None:
        self._hvd = hvd
        self.control = control
        self.has_gpu_kernels = bool(hvd.nccl_built())
        self.has_subgroups = os.environ.get("HOROVOD_DYNAMIC_PROCESS_SETS") == "1"

    @functools.cached_property
    def _zero(self) -> tf.Variable:
        return host_variable(0, tf.int32)

    @property
    def size(self) -> int:  # type: ignore[override]
        return int(self._hvd.size())

    def all_reduce(self, tensors: list[tf.Tensor], name: str) -> list[tf.Tensor]:
        totals = []
        for index, tensor in enumerate(tensors):
            totals += run_in_parts(self._all_reduce, [self._no_constant(tensor)], f"{name}.{index}")
        return totals

    def _all_reduce(self, tensors: Sequence[tf.Tensor], name: str) -> list[tf.Tensor]:
        (tensor,) = tensors
        return [self._hvd.allreduce(tensor, name=name, op=self._hvd.Sum, ignore_name_scope=True)]

    def all_reduce_small(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        if self.has_gpu_kernels and tf.config.get_visible_devices("GPU"):
            return super().all_reduce_small(tensor, name)
        return call_on_host(self.control.all_reduce_array, tensor, name, tensor.shape)

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        # Lengths differ by rank, so ranks cannot agree on how to split the tensor while tracing.
        return all_gather_within_limit(self._all_gather, self._no_constant, tensor, name, self.size)

    def _all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        if tensor.dtype == tf.bfloat16:  # Horovod has no kernel for it
            return tf.cast(self._all_gather(tf.cast(tensor, tf.float32), name), tensor.dtype)
        # Grappler replaces any tensor that it knows to be empty by a constant; see `_no_constant`.
        with tf.device(tensor.device):
            hidden = tf.reshape(tensor, tf.shape(tensor) + self._zero.read_value())
        gathered = self._hvd.allgather(hidden, name=name, ignore_name_scope=True)
        gathered.set_shape(tf.TensorShape([None]).concatenate(tensor.shape[1:]))
        return gathered

    def _no_constant(self, tensor: tf.Tensor) -> tf.Tensor:
        """Hides a tensor's value from constant folding.

        Horovod's operations are not marked stateful, so TensorFlow would run one on a constant,
        such as a batch size, only once: in later steps the other ranks would wait for this rank, or
        this rank would reuse their old values.
        """
        elements = tensor.shape.num_elements()
        is_small = elements is not None and elements <= _SMALL
        if tf.executing_eagerly() or not (is_small or tf.get_static_value(tensor) is not None):
            return tensor
        if tensor.shape.rank == 0:
            return tensor + tf.cast(self._zero.read_value(), tensor.dtype)
        empty = tensor[: self._zero.read_value()]
        return tf.ensure_shape(tf.concat([tensor, empty], 0), tensor.shape)

    def group(self, groups: Sequence[Sequence[int]]) -> Subgroup:
        sets = [self._process_set(ranks) for ranks in groups]  # all ranks must create every set
        number, own_group = next(
            (number, ranks) for number, ranks in enumerate(groups) if self._hvd.rank() in ranks
        )
        return HorovodSubgroup(self._hvd, own_group, sets[number])

    def _process_set(self, ranks: Sequence[int]) -> object:
        if len(ranks) == 1:
            return None
        if len(ranks) == self.size:
            return self._hvd.global_process_set
        if not self.has_subgroups:
            raise InvalidArgumentError(
                "Hierarchical all-reduce needs process sets, which Horovod enables only at "
                "initialization. Create the strategy before `hvd.init()`, or remove that call.",
                ranks=tuple(ranks),
            )
        if tuple(ranks) not in self._process_sets:
            self._process_sets[tuple(ranks)] = self._hvd.add_process_set(list(ranks))
        return self._process_sets[tuple(ranks)]


class HorovodSubgroup(Subgroup):
    """Collectives on a Horovod process set; a single rank needs none."""

    def __init__(self, hvd: ModuleType, ranks: Sequence[int], process_set: object) -> None:
        self._hvd = hvd
        self._process_set = process_set
        self._prefix = "-".join(map(str, ranks))
        self.size = len(ranks)
        self.rank = list(ranks).index(hvd.rank())

    def reduce_scatter(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._call(
            self._hvd.reducescatter, tensor, name, input_shards=self.size, op=self._hvd.Sum
        )

    def all_reduce(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._call(self._hvd.allreduce, tensor, name, op=self._hvd.Sum)

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._call(self._hvd.allgather, tensor, name, output_shards=self.size)

    def all_to_all(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._call(
            self._hvd.alltoall, tensor, name, input_shards=self.size, output_shards=self.size
        )

    def _call(
        self,
        operation: Callable[..., tf.Tensor],
        tensor: tf.Tensor,
        name: str,
        *,
        input_shards: int = 1,
        output_shards: int = 1,
        **options: object,
    ) -> tf.Tensor:
        """Runs a collective; `run_in_parts` explains the numbers of shards."""
        if self.size == 1:
            return tensor

        def run(parts: Sequence[tf.Tensor], part_name: str) -> list[tf.Tensor]:
            outputs = operation(
                parts[0],
                name=f"{self._prefix}.{part_name}",
                process_set=self._process_set,
                ignore_name_scope=True,
                **options,
            )
            # With a process set, `alltoall` also returns the received splits.
            return [tf.nest.flatten(outputs)[0]]

        (result,) = run_in_parts(
            run, [tensor], name, input_shards=input_shards, output_shards=output_shards
        )
        length, *others = tensor.shape
        if length is not None:
            length = length * output_shards // input_shards
        return tf.ensure_shape(result, [length, *others])


def connect(launch: Launch | None) -> tuple[HorovodControlPlane, HorovodBackend]:
    """Initializes Horovod, and creates the control plane and the backend."""
    import horovod.tensorflow as hvd

    # Gloo would crash with SIGSEGV.
    if os.environ.get("HOROVOD_CONTROLLER") == "gloo" and not own_name_resolves():
        raise LaunchError(
            "This host's name does not resolve to an address, which Gloo needs. Add one: `echo "
            '"127.0.1.1 $(hostname)" | sudo '
            "tee -a /etc/hosts`, or on several hosts its real address.",
            host=os.uname().nodename,
        )
    local_size = int(os.environ.get("HOROVOD_LOCAL_SIZE", "1"))
    _set_defaults(local_size)
    # On GPUs, its default would take a buffer of 128 MiB to fuse buckets that are large already.
    os.environ.setdefault("HOROVOD_FUSION_THRESHOLD", str(_GPU_FUSION_BYTES))
    # All ranks must decide alike, or Horovod hangs. That includes one that is alone on its host.
    size = os.environ.get("HOROVOD_SIZE")
    is_any_host_shared = local_size > 1 or size != os.environ.get("HOROVOD_CROSS_SIZE", size)
    if not hvd.is_initialized() and is_any_host_shared and size != "2":
        # Hierarchical all-reduce adds process sets later, which Horovod must be told now. They cost
        # a message in each cycle, and two ranks have no subset to add.
        os.environ.setdefault("HOROVOD_DYNAMIC_PROCESS_SETS", "1")
    hvd.init()
    control, for_tensors = create_control_planes(hvd)
    backend = HorovodBackend(hvd, for_tensors)
    backend.local_rank_and_size = hvd.local_rank(), hvd.local_size()
    return control, backend


def connect_elastic(launch: Launch | None) -> tuple[TcpControlPlane, HorovodBackend]:
    """Connects an elastic job, whose ranks know each other's addresses."""
    import horovod.tensorflow as hvd

    from tfdist.comm.backends.horovod.elastic import ElasticHorovod

    mesh = connect_members(launch)
    ranks = [mesh.rank] if mesh.is_joining else list(range(mesh.size))
    control = TcpControlPlane(TcpTransport(mesh, ranks))
    _set_defaults(control.all_gather_host_names().count(socket.gethostname()))
    horovod = ElasticHorovod(hvd, mesh, control)
    horovod.connect(ranks)
    backend = HorovodBackend(hvd, control)
    backend.members = Membership(
        mesh, horovod.connect, stop=horovod.stop, is_peer_error=_is_peer_error
    )
    return control, backend


def _is_peer_error(error: Exception) -> bool:
    """Returns whether an error reports a lost rank: a shutdown, or a broken Gloo connection."""
    return (
        "Horovod has been shut down" in str(error)
        or re.search(r"gloo/\w+/[\w/]+\.(cc|h):\d+\]", str(error)) is not None
    )


def _set_defaults(local_size: int) -> None:
    if has_cores_to_spare(os.cpu_count() or 1, local_size):
        # A step waits for a few short messages, so this is below the default of 1 ms. It costs
        # three quarters of a core.
        os.environ.setdefault("HOROVOD_CYCLE_TIME", "0.2")
    if not may_find_gpus():
        # Buckets are already packed, and fusion would copy them twice more while the network idles.
        os.environ.setdefault("HOROVOD_FUSION_THRESHOLD", "0")
        # Without spare cores its loop competes with the model: idle, it takes a third of a core at
        # 1 ms, and a seventh at 3 ms.
        os.environ.setdefault("HOROVOD_CYCLE_TIME", "3")


def own_name_resolves() -> bool:
    """Returns whether the name of this host has an address."""
    try:
        socket.getaddrinfo(os.uname().nodename, None)
    except OSError:
        return False
    return True

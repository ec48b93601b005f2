"""Tensors by Horovod."""

import functools
import os
import re
import socket
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

import tensorflow as tf

from tfdist.cluster.launch import Launch
from tfdist.cluster.topology import has_cores_to_spare
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.horovod.control_plane import create_controls, HorovodControlPlane
from tfdist.comm.backends.membership import Membership
from tfdist.comm.backends.p2p.backend import call_on_host
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.backends.tcp.backend import connect_members
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.transport import TcpTransport

_SMALL = 64
"""Tensors of so many elements may be made of shapes, which TensorFlow knows too."""


class HorovodBackend(Backend):
    """Reaches processes that were started by `horovodrun`.

    Only Horovod's operations are used. Its Keras layer does nothing under Keras 3, and is never imported. Horovod finds out by name
    which tensors are ready on all ranks, so nothing is ordered here. Scopes are not in the names: Keras numbers them by the models
    and optimizers that a process has made, and a rank may make some for itself.
    """

    name = "horovod"
    # Horovod has each set of ranks once a process, whatever the number of strategies.
    _process_sets: ClassVar[dict[tuple[int, ...], Any]] = {}

    def __init__(self, hvd: Any, control: ControlPlane) -> None:
        self._hvd, self.control = hvd, control
        self.has_subgroups = os.environ.get("HOROVOD_DYNAMIC_PROCESS_SETS") == "1"

    @functools.cached_property
    def _zero(self) -> tf.Variable:
        with tf.init_scope(), tf.device("CPU:0"):
            return tf.Variable(0, trainable=False, name="tfdist_zero")

    @property
    def size(self) -> int:  # type: ignore[override]
        return int(self._hvd.size())

    def all_reduce(self, tensors: list[Any], name: str) -> list[Any]:
        common = {"op": self._hvd.Sum, "ignore_name_scope": True}
        sent = map(self._no_constant, tensors)
        return [self._hvd.allreduce(tensor, name=f"{name}.{index}", **common) for index, tensor in enumerate(sent)]

    def all_reduce_small(self, tensor: Any, name: str) -> Any:
        if tf.config.list_physical_devices("GPU"):
            return super().all_reduce_small(tensor, name)
        return call_on_host(self.control.all_reduce_array, tensor, name, tensor.shape)

    def all_gather(self, tensor: Any, name: str) -> Any:
        return self._hvd.allgather(self._no_constant(tensor), name=name, ignore_name_scope=True)

    def _no_constant(self, tensor: Any) -> Any:
        """The same, as something that TensorFlow cannot know before it runs.

        Horovod's operations do not say that they have an effect. Of constants, such as a number of rows, TensorFlow computes them
        once, when it first runs a graph: later, others would wait for this rank, or it would go on with what they had sent then.
        """
        elements = tensor.shape.num_elements()
        is_small = elements is not None and elements <= _SMALL
        if tf.executing_eagerly() or not (is_small or tf.get_static_value(tensor) is not None):
            return tensor
        if tensor.shape.rank == 0:
            return tensor + tf.cast(self._zero.read_value(), tensor.dtype)
        none = tensor[: self._zero.read_value()]
        return tf.ensure_shape(tf.concat([tensor, none], 0), tensor.shape)

    def group(self, groups: Sequence[Sequence[int]]) -> Subgroup:
        sets = [self._process_set(ranks) for ranks in groups]  # all ranks must make each of them
        number, mine = next((number, ranks) for number, ranks in enumerate(groups) if self._hvd.rank() in ranks)
        return HorovodSubgroup(self._hvd, mine, sets[number])

    def _process_set(self, ranks: Sequence[int]) -> Any:
        if len(ranks) == 1:
            return None
        if len(ranks) == self.size:
            return self._hvd.global_process_set
        if not self.has_subgroups:
            raise ValueError(
                "Sums by host need process sets, which Horovod allows only if it is told when it starts. Make the strategy before "
                "`hvd.init()`, or leave that call out; the strategy makes it. Received: Horovod started by the script."
            )
        if tuple(ranks) not in self._process_sets:
            self._process_sets[tuple(ranks)] = self._hvd.add_process_set(list(ranks))
        return self._process_sets[tuple(ranks)]


class HorovodSubgroup(Subgroup):
    """Horovod's operations on one of its process sets, which is not used for a single rank."""

    def __init__(self, hvd: Any, ranks: Sequence[int], process_set: Any) -> None:
        self._hvd, self._process_set, self._prefix = hvd, process_set, "-".join(map(str, ranks))
        self.size, self.rank = len(ranks), list(ranks).index(hvd.rank())

    def reduce_scatter(self, tensor: Any, name: str) -> Any:
        return self._call(self._hvd.reducescatter, tensor, name, 1 / self.size, op=self._hvd.Sum)

    def all_reduce(self, tensor: Any, name: str) -> Any:
        return self._call(self._hvd.allreduce, tensor, name, op=self._hvd.Sum)

    def all_gather(self, tensor: Any, name: str) -> Any:
        return self._call(self._hvd.allgather, tensor, name, self.size)

    def all_to_all(self, tensor: Any, name: str) -> Any:
        return self._call(self._hvd.alltoall, tensor, name)

    def _call(self, operation: Callable[..., Any], tensor: Any, name: str, growth: float = 1, **options: Any) -> Any:
        """What comes out of an operation, which has so many times the rows of the tensor."""
        if self.size == 1:
            return tensor
        common = {"name": f"{self._prefix}.{name}", "process_set": self._process_set, "ignore_name_scope": True}
        result = operation(tensor, **common, **options)
        # With a process set, `alltoall` also returns how many rows came from whom.
        result = result[0] if isinstance(result, list | tuple) else result
        length, *others = tensor.shape
        return tf.ensure_shape(result, [None if length is None else round(length * growth), *others])


def connect(launch: Launch | None) -> tuple[HorovodControlPlane, HorovodBackend]:
    """Both parts of the communicator.

    Unless the user sets them, two of Horovod's settings are changed: `HOROVOD_CYCLE_TIME` from 1 to 0.2 ms, since a step waits for
    a few short messages, but where a process has fewer than 4 cores, since that takes three quarters of one; and on CPUs
    `HOROVOD_FUSION_THRESHOLD` to 0, since buckets come packed, and would be copied twice more while the wire waits.

    Raises:
        ImportError: If Horovod is not installed, or was not built for this TensorFlow.
        RuntimeError: If Gloo is used and the host's own name has no address.
    """
    import horovod.tensorflow as hvd

    if os.environ.get("HOROVOD_CONTROLLER") == "gloo":
        _require_own_address()
    local_size = int(os.environ.get("HOROVOD_LOCAL_SIZE", "1"))
    _set_defaults(local_size)
    if not hvd.is_initialized() and local_size > 1:
        # Process sets, which sums inside and across hosts need, can be added later only if Horovod is told now.
        os.environ.setdefault("HOROVOD_DYNAMIC_PROCESS_SETS", "1")
    hvd.init()
    control, of_tensors = create_controls(hvd)
    backend = HorovodBackend(hvd, of_tensors)
    backend.place_on_host = hvd.local_rank(), hvd.local_size()
    return control, backend


def connect_elastic(launch: Launch | None) -> tuple[TcpControlPlane, HorovodBackend]:
    """The same for ranks that go on when some of them have ended; these know each other by their addresses."""
    import horovod.tensorflow as hvd

    from tfdist.comm.backends.horovod.elastic import ElasticHorovod

    mesh = connect_members(launch)
    ranks = [mesh.rank] if mesh.is_joining else list(range(mesh.size))
    control = TcpControlPlane(TcpTransport(mesh, ranks))
    _set_defaults(control.all_gather_host_names().count(socket.gethostname()))
    horovod = ElasticHorovod(hvd, mesh, control)
    horovod.reach(ranks)
    backend = HorovodBackend(hvd, control)
    backend.members = Membership(mesh, horovod.reach, stop=horovod.stop, blames_ranks=_comes_of_horovod)
    return control, backend


def _comes_of_horovod(error: Exception) -> bool:
    """Whether Horovod has lost a rank: it says so, or in which line of Gloo a connection has broken."""
    return "Horovod has been shut down" in str(error) or re.search(r"gloo/\w+/[\w/]+\.(cc|h):\d+\]", str(error)) is not None


def _set_defaults(local_size: int) -> None:
    if has_cores_to_spare(os.cpu_count() or 1, local_size):
        os.environ.setdefault("HOROVOD_CYCLE_TIME", "0.2")  # ms
    if not tf.config.list_physical_devices("GPU"):
        os.environ.setdefault("HOROVOD_FUSION_THRESHOLD", "0")


def own_name_resolves() -> bool:
    """Whether the name of this host has an address."""
    try:
        socket.getaddrinfo(os.uname().nodename, None)
    except OSError:
        return False
    return True


def _require_own_address() -> None:
    if not own_name_resolves():
        # Gloo itself ends with SIGSEGV.
        raise RuntimeError(
            "Gloo finds other ranks by the address of the host's own name, which has none. Give it one: "
            '`echo "127.0.1.1 $(hostname)" | sudo tee -a /etc/hosts`, or on several hosts its real address. '
            f"Received: host {os.uname().nodename!r}."
        )

"""This process's connections to the other ranks, from `init` on."""

import functools
import importlib
import logging
import os
from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist._compat.unsupported import check_backend, check_installed_versions
from tfdist.cluster.devices import default_devices, has_started, may_find_gpus
from tfdist.cluster.launch import COLLECTIVES, is_child_of_rank, MIN_RANKS
from tfdist.cluster.notice import notice
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.comm.backends.communicator import create_communicator
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.executor import Executor
from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import RankMismatchError, UsageError
from tfdist.horovod.errors import HorovodRankMismatchError, NotInitializedError
from tfdist.horovod.reduced import Signature
from tfdist.horovod.refusals import refuse
from tfdist.horovod.threads import check_thread
from tfdist.integration.tensorflow_settings import disable_arithmetic_optimizer, prepare_tensorflow
from tfdist.plans.buckets import DEFAULT_FUSION_BYTES
from tfdist.strategy.collectives import create_executor, describe_path, Reduction
from tfdist.strategy.devices import agree_on_devices
from tfdist.strategy.gpu_support import check_gpus_before_pinning
from tfdist.strategy.one_api import api_in_use
from tfdist.strategy.startup_check import send_test_bucket
from tfdist.strategy.tensorflow_cluster import configure_cluster

_log = logging.getLogger(__name__)
_ADVICE = (
    "Every rank must run the same collectives, in the same order and on tensors of the same shape "
    "and dtype. If their numbers of training steps differ, repeat the data, and give all ranks one "
    "`steps_per_epoch`."
)


class Job:
    """The ranks of a Horovod script. Creating it is a collective: every rank must do so.

    A script chooses its GPU and sets its threads after `init`, but TensorFlow allows that only
    before it starts. So creating the job connects only the hosts, and the devices are connected in
    the first collective on tensors. If one rank traces that collective alone, the other ranks
    connect their devices in their next barrier.

    Attributes:
        mismatch: The error that a barrier has raised, of which a graph passes on only the text.
        reduced_by_script: The signatures of what the script has all-reduced itself.
    """

    def __init__(self) -> None:
        check_installed_versions()
        check_backend()
        if os.environ.get(MIN_RANKS) or os.environ.get("HOROVOD_ELASTIC") == "1":
            refuse("elastic")
        if is_child_of_rank(os.environ):
            raise UsageError(
                "A process that a rank has started cannot join the job. Call `init` under "
                '`if __name__ == "__main__":`, and pass the rank to your workers.',
                pid=os.getpid(),
            )
        check_gpus_before_pinning()
        self._communicator = create_communicator()
        self.control, backend = self._communicator
        self.backend_name = backend.name
        self.rank = self.control.rank
        self.size = self.control.size
        self.coordinator = Coordinator(self.control)
        self.coordinator.advice = _ADVICE
        self.coordinator.serve = self._serve
        self.mismatch: RankMismatchError | None = None
        self.reduced_by_script: set[Signature] = set()
        self._executors: dict[str, Executor] = {}  # by compression

        if backend.local_rank_and_size is not None:
            # Any message of Horovod's own backend would start TensorFlow.
            self.local_rank, self.local_size = backend.local_rank_and_size
            self.cross_rank = int(os.environ["HOROVOD_CROSS_RANK"])
            self.cross_size = int(os.environ["HOROVOD_CROSS_SIZE"])
            self.is_homogeneous = importlib.import_module("horovod.tensorflow").is_homogeneous()
        else:
            hosts = self.control.all_gather_host_names()
            self._locate(Topology(hosts, (1,) * self.size))
            self._prepare_nccl(backend.hosts or hosts)
        prepare_tensorflow(self.local_size)
        if self.size > 1:
            disable_arithmetic_optimizer()

    def _locate(self, topology: Topology) -> None:
        self.local_rank = topology.local_rank(self.rank)
        self.local_size = topology.local_size(self.rank)
        peers = [rank for rank in range(self.size) if topology.local_rank(rank) == self.local_rank]
        self.cross_rank = peers.index(self.rank)
        self.cross_size = len(peers)
        self.is_homogeneous = len(set(map(topology.local_size, range(self.size)))) == 1

    def _prepare_nccl(self, hosts: tuple[str, ...]) -> None:
        """Tells TensorFlow of the other ranks, which it must know when it starts."""
        wanted = os.environ.get(COLLECTIVES)
        is_needed = wanted == "device" or (wanted != "host" and may_find_gpus())
        votes = self.coordinator.barrier("call init", int(is_needed and not has_started()))
        if self.size > 1 and votes == self.size:
            configure_cluster(self.control, hosts)

    @functools.cached_property
    def device(self) -> str:
        """The device on which Keras computes without a strategy. Reading it starts TensorFlow."""
        with tf.init_scope():
            return default_devices()[0]

    def barrier(self, purpose: str) -> None:
        """Runs the coordinator's barrier, with an error that can be caught as Horovod's."""
        self._coordinate(self.coordinator.barrier, purpose)

    def _coordinate(self, call: Callable[[str], object], text: str) -> None:
        try:
            call(text)
        except RankMismatchError as error:
            self.mismatch = HorovodRankMismatchError(error.description, **error.received)
            raise self.mismatch from error.__cause__

    @property
    def has_executor(self) -> bool:
        """Whether the devices are connected, so that reading `executor` does not wait."""
        return bool(self._executors)

    @functools.cached_property
    def executor(self) -> Executor:
        """The executor that sends tensors between ranks.

        The first access waits until the other ranks are in a barrier.
        """
        return self._request_executor("none")

    @functools.cached_property
    def group(self) -> ProcessGroup:
        """The process group of `executor`."""
        return self._group_of(self.executor)

    @functools.cached_property
    def fp16_group(self) -> ProcessGroup:
        """Like `group`, but with fp16 compression. The first access waits for the other ranks."""
        return self._group_of(self._request_executor("fp16"))

    def _request_executor(self, compression: str) -> Executor:
        if self.size == 1:
            self._serve([compression])
        elif compression not in self._executors:
            check_thread("the first collective on tensors")
            with tf.init_scope():  # Horovod's own backend connects by eager operations
                self._coordinate(self.coordinator.request, compression)
        return self._executors[compression]

    def _serve(self, compressions: Sequence[str]) -> None:
        """Creates the executors that some ranks have requested. All ranks run it together."""
        with tf.init_scope():
            if not self._executors:
                self._executors["none"] = self._connect_devices()
            if "fp16" in compressions:
                compressing = self._executors["none"].with_compression("fp16")
                if compressing.compresses:  # it has communicators of its own
                    send_test_bucket(self._group_of(compressing))
                self._executors["fp16"] = compressing

    def _connect_devices(self) -> Executor:
        devices = agree_on_devices(
            self._communicator,
            self.coordinator,
            [self.device],
            pipelined=False,
            hide_other_gpus=False,
        )
        reduction = Reduction("auto", "none", DEFAULT_FUSION_BYTES, [])
        executor = create_executor(self._communicator, self.coordinator, devices, reduction)
        send_test_bucket(self._group_of(executor))
        is_slow, line = describe_path(devices, self.backend_name, "auto", [])
        if self.rank == 0 and is_slow:
            _log.warning("%s Pin one GPU to each rank, right after `init`.", line)
        elif self.rank == 0:
            notice(_log, "%s", line)
        return executor

    def _group_of(self, executor: Executor) -> ProcessGroup:
        world = World(self.rank, executor.factory.topology)
        return ProcessGroup(world, self._communicator, executor)


@functools.cache
def connect() -> Job:
    """Returns the job, and creates it on the first call.

    The job is kept after `shutdown`, since MPI and TensorFlow can start only once.
    """
    return Job()


def current_job() -> Job:
    """Returns the job; raises `NotInitializedError` before `init` and after `shutdown`."""
    if not api_in_use.is_horovod:
        raise NotInitializedError("Call `hvd.init()` first.", is_initialized=False)
    return connect()

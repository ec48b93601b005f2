"""Assembles the process group and the step runner of a strategy from its arguments.

A feature is imported where an option chooses it, so that a plain `fit` loads only the core.
tests/strategy/test_core_imports.py checks that.
"""

from __future__ import annotations

import logging
import os
import sys
from typing import NamedTuple, TYPE_CHECKING

from tfdist._compat.versions import is_untested_tensorflow, name_stack
from tfdist.cluster.launch import is_child_of_rank, min_ranks
from tfdist.cluster.notice import notice
from tfdist.cluster.world import World
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.communicator import Communicator, create_communicator
from tfdist.comm.coordinator import Coordinator, DataReport
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.scatter import BackgroundScatter
from tfdist.compatibility import check_compatible, Feature
from tfdist.data.caches.cache_files import use_rank_files
from tfdist.data.checks.diagnosis import explain_difference
from tfdist.data.datasets.rewrites import redirect_cached_reads
from tfdist.data.input_wait import InputWait
from tfdist.data.tfrecords.index import index_together
from tfdist.integration.tensorflow_settings import synchronize_process_settings
from tfdist.step.agreement.checker import StepComparison
from tfdist.step.runner import StepRunner
from tfdist.strategy.collectives import create_executor, describe_path, Reduction
from tfdist.strategy.devices import agree_on_devices, Devices, prepare_devices
from tfdist.strategy.gradient_path import GradientPath, Library, STARTED_EARLY
from tfdist.strategy.one_api import api_in_use
from tfdist.strategy.options import Options
from tfdist.strategy.preflight import versions

if TYPE_CHECKING:
    from tfdist.sync.base import Sync

_log = logging.getLogger(__name__)


class Assembly(NamedTuple):
    """The parts of a strategy."""

    runner: StepRunner
    coordinator: Coordinator
    devices: Devices
    settings: dict[str, object]
    """What must be equal on all ranks."""
    gradient_path: str


def assemble(options: Options) -> Assembly:
    """Connects the ranks, and gives the step runner the components that the options ask for."""
    api_in_use.check_strategy()
    # A script that has imported one of these by itself can ask it for its rank.
    knows_rank = not api_in_use.connected and bool({"horovod", "mpi4py"} & sys.modules.keys())
    communicator = _connect(options)
    control, backend = communicator
    if not backend.is_alone:
        api_in_use.connected = "tfdist.distribute"
    prepare_devices(backend, options.devices, hide_other_gpus=options.hide_other_gpus)
    features = options.features(backend)
    # One process ignores `sync`: see below.
    check_compatible({**features, Feature.BACKGROUND_SYNC: None})
    if backend.is_elastic:
        from tfdist.elastic.control_plane import ElasticControlPlane, PlaceholderControlPlane

        control = ElasticControlPlane(PlaceholderControlPlane() if backend.is_joining else control)
    if control.rank == 0 and name_stack(versions()) == "newer":
        _log.warning(
            "tfdist was tested with older versions of TensorFlow and Keras. Received: %s.",
            versions(),
        )
    if control.rank == 0 and is_untested_tensorflow(versions()["tensorflow"]):
        _log.warning("tfdist is not tested with so old a TensorFlow. Received: %s.", versions())
    coordinator = Coordinator(control, is_elastic=backend.is_elastic)
    checked = communicator._replace(control=control)
    devices = agree_on_devices(
        checked,
        coordinator,
        options.devices,
        pipelined=bool(options.pipelined),
        hide_other_gpus=options.hide_other_gpus,
    )
    devices = _name_eager_arguments(devices, options.sync)
    # This may initialize TensorFlow.
    coordinator.compare("HierarchicalStrategy", {"strategy": options.settings(backend)})

    topology = devices.topology
    groups = []
    sharding = options.shard_weights or options.shard_optimizer
    if sharding and not backend.is_elastic:
        from tfdist.sharding.optimizer_sharding import shard_groups

        groups = shard_groups(topology, sharding)
    has_several_devices = topology.num_replicas > topology.size
    check_compatible(
        {
            Feature.WEIGHT_SHARDING: options.shard_weights or None,
            Feature.SEVERAL_DEVICES: has_several_devices,
        }
    )
    sync = _sync_in_effect(options, topology.size, backend)
    reduction = Reduction(
        options.algorithm,
        options.compressor,
        options.fusion_bytes,
        [] if options.shard_weights else groups,
    )
    executor = create_executor(communicator, coordinator, devices, reduction)
    if sync is not None:
        check_compatible(features)
    world = World(
        control.rank,
        topology,
        backend.is_elastic,
        in_local_step=sync is not None and topology.size == 1,
    )
    runner = StepRunner(ProcessGroup(world, checked, executor), options)
    coordinator.weights_checksum = runner.initial_values.undistributed.checksum
    if options.checks_input:
        coordinator.check_weights = runner.initial_values.undistributed.check_same_training
    # A worker that joins may end a round before it has traced a step.
    comparison = StepComparison(runner.agreement, "The step")
    comparison.watch(runner.initial_values.assignments, None, is_local=True)
    runner.group.round_comparison = comparison
    coordinator.data = DataReport(runner.inputs.describe, explain_difference)
    runner.inputs.scatter = BackgroundScatter(control, coordinator)
    runner.inputs.knows_rank = knows_rank
    could_split = not (options.shard_input or options.pipelined or options.sync or world.is_elastic)
    if could_split and world.size > 1 and world.rank == 0:
        runner.inputs.wait = InputWait()

    if options.shard_weights:
        _shard_weights(runner, coordinator, backend, options, groups)
    elif options.shard_optimizer:
        _shard_optimizer(runner, coordinator, options, groups, has_local_steps=sync is not None)
    if options.pipelined > 1:
        from tfdist.pipeline.stage_ranks import StageRanks

        owner_groups = [] if options.shard_weights else groups
        runner.updater = StageRanks(
            runner, backend, options.pipelined, owner_groups, has_local_steps=sync is not None
        )
    recovery = None
    if backend.is_elastic:
        from tfdist.elastic.recovery import ElasticRecovery

        runner.recovery = recovery = ElasticRecovery(
            communicator, control, runner, coordinator, executor.host_reducer, options.algorithm
        )
    if sync is not None:
        from tfdist.sync.policies.registry import policy_for
        from tfdist.sync.policies.stage_state import StageState

        runner.sync = runner.inputs.sync = policy = policy_for(sync)(sync, runner)
        # The policy may still be writing residuals, so its state is saved before "compression".
        runner.state.register(
            "background sync", StageState(policy, runner.group) if options.pipelined > 1 else policy
        )
    synchronize_process_settings(world, control, coordinator, is_joining=runner.group.is_joining)
    use_rank_files(runner.group)
    index_together(runner.group, coordinator)
    if world.has_peers:
        redirect_cached_reads()
    if recovery is not None:
        from tfdist.strategy.elastic_backend import publish_backend

        publish_backend(backend.name, recovery.members, coordinator)
        recovery.share_start()
    if sync is not None:
        from tfdist.sync.base import create_deferred

        create_deferred(sync)  # now that all ranks shuffle and split data alike
    settings = options.settings(backend)
    return Assembly(
        runner,
        coordinator,
        devices,
        settings,
        _report_path(devices, backend, options, control.rank),
    )


def _connect(options: Options) -> Communicator:
    is_elastic = min_ranks(os.environ) is not None if options.elastic is None else options.elastic
    vote = False
    if is_elastic and options.communicator not in ("tcp", "mpi"):
        from tfdist.strategy.elastic_backend import can_use_horovod

        vote = can_use_horovod(options.devices, options.algorithm)
    return create_communicator(options.communicator, is_elastic=is_elastic, votes_horovod=vote)


def _sync_in_effect(options: Options, size: int, backend: Backend) -> Sync | None:
    """Returns `options.sync`, or None if there will never be a second copy of the model."""
    sync = options.sync
    has_one_copy = size == max(options.pipelined, 1) and not backend.is_elastic
    if sync is None or not has_one_copy:
        return sync
    from tfdist.sync.federated_averaging import FederatedAveraging

    if isinstance(sync, FederatedAveraging):  # its clients are simulated in one process too
        return sync
    unit = "pipeline" if size > 1 else "process"
    notice(_log, "There is only one %s: sync=%s does nothing.", unit, type(sync).__name__)
    return None


def _shard_optimizer(
    runner: StepRunner,
    coordinator: Coordinator,
    options: Options,
    groups: list[tuple[int, ...]],
    *,
    has_local_steps: bool,
) -> None:
    """Sets up optimizer sharding on the runner; a pipeline over ranks shards by itself."""
    from tfdist.sharding.optimizer_sharding import OptimizerSharding
    from tfdist.sharding.redundant import RedundantSharding
    from tfdist.sharding.store import ShardStore
    from tfdist.sharding.weights.weight_sharding import TableSharding

    world = runner.group.global_world
    if world.is_elastic:
        store = ShardStore(runner, coordinator, redundancy=2, per_host=has_local_steps)
        runner.updater = RedundantSharding(runner, store)
    elif groups and options.pipelined <= 1:
        runner.updater = OptimizerSharding(runner, groups)
        shards_tables = options.shard_embeddings and not has_local_steps and not options.pipelined
        if shards_tables and world.num_replicas == world.size:
            store = ShardStore(runner, coordinator, groups)
            runner.weights = TableSharding(runner, store, options.fusion_bytes)


def _shard_weights(
    runner: StepRunner,
    coordinator: Coordinator,
    backend: Backend,
    options: Options,
    groups: list[tuple[int, ...]],
) -> None:
    """Gives the runner weight sharding, on a store with the settings that the job needs."""
    from tfdist.sharding.store import ShardStore
    from tfdist.sharding.weights.stages import StageWeightSharding
    from tfdist.sharding.weights.weight_sharding import WeightSharding

    is_chief = runner.group.rank == 0
    shards_move = backend.is_elastic or options.pipelined > 1
    if options.shard_weights == "hosts" and shards_move and is_chief:
        notice(
            _log,
            "In elastic jobs and pipelines, shard_weights='hosts' acts like True: weights are "
            "gathered across hosts.",
        )

    if backend.is_elastic:
        store = ShardStore(runner, coordinator, redundancy=2)
        runner.weights = WeightSharding(runner, store, options.fusion_bytes)
    elif options.pipelined > 1:
        store = ShardStore(runner, coordinator)
        runner.weights = StageWeightSharding(runner, store, options.pipelined, options.fusion_bytes)
    elif groups:
        store = ShardStore(runner, coordinator, groups)
        runner.weights = WeightSharding(runner, store, options.fusion_bytes)
    elif is_chief:
        notice(
            _log,
            "There is only one process to shard over: shard_weights=%r does nothing.",
            options.shard_weights,
        )


def _name_eager_arguments(devices: Devices, sync: Sync | None) -> Devices:
    """If TensorFlow has started too early, adds the arguments that did so to the reason."""
    if sync is None or devices.path.reason != STARTED_EARLY:
        return devices
    from tfdist.sync.base import eager_arguments

    names = eager_arguments(sync)
    if not names:
        return devices
    arguments = ", ".join(f"{name}=lambda: ..." for name in names)
    reason = (
        f"{STARTED_EARLY}. Its arguments count too, so pass them as functions: "
        f"{type(sync).__name__}({arguments})"
    )
    return devices._replace(path=devices.path._replace(reason=reason))


def _report_path(devices: Devices, backend: Backend, options: Options, rank: int) -> str:
    """Returns how gradients travel. Rank 0 logs it, unless the job has a single CPU."""
    on_host = ["what the ranks of a pipeline exchange"] if options.pipelined > 1 else []
    if options.features(backend).get(Feature.BACKGROUND_SYNC):
        on_host.append(f"the background all-reduces of {type(options.sync).__name__}")
    topology = devices.topology
    if not isinstance(options.compressor, str) and topology.num_hosts > 1:
        from tfdist.comm.reducers.low_rank import MAX_UNROLLED_RANK

        if options.compressor.rank > MAX_UNROLLED_RANK:
            on_host.append("PowerSGD's orthogonalization, unless XLA compiles it")
    num_across = topology.num_hosts if topology.is_even else topology.size
    if (
        isinstance(options.compressor, str)
        and options.compressor != "none"
        and num_across > 2
        and devices.path.connects
    ):
        on_host.append("the first of the two compressed messages of a bucket")
    is_slow, line = describe_path(devices, backend.name, options.algorithm, on_host)
    if rank == 0 and is_slow:
        _log.warning("%s", line)
    elif rank == 0 and not is_child_of_rank(os.environ):
        if topology.num_replicas > 1 or devices.path != GradientPath(Library.HOST):
            notice(_log, "%s", line)
    return line

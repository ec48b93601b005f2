"""Decides whether a job's compiled steps all-reduce inside XLA, and checks that they can."""

import logging
import os
from collections.abc import Mapping

import numpy as np
import tensorflow as tf

from tfdist.arguments import check_known
from tfdist.cluster.launch import XLA_COLLECTIVES
from tfdist.comm.backends.device.watchdog import start_watchdog
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.in_xla.device_ids import can_set_ids, is_another_gpu_numbered
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.datasets.iterator import are_gpus
from tfdist.errors import CommunicationError, RankMismatchError
from tfdist.integration.tensorflow_settings import HAS_XLA_COLLECTIVES
from tfdist.strategy.devices import Devices
from tfdist.strategy.gradient_path import Library
from tfdist.xla.compiler import run_compiled

_log = logging.getLogger(__name__)


def find_xla_fallback_reason(
    devices: Devices, coordinator: Coordinator, algorithm: str, features: Mapping[str, bool]
) -> str | None:
    """Returns what keeps all-reduces out of XLA, or None if nothing does.

    The result is empty if TensorFlow's NCCL does not carry the gradients anyway. This is a
    collective: every rank must call it.

    Args:
        devices: Those of the job.
        coordinator: Lets the ranks agree.
        algorithm: The strategy's argument.
        features: For each feature that has collectives of its own, whether the job uses it.
    """
    wanted = os.environ.get(XLA_COLLECTIVES) or "1"
    check_known(XLA_COLLECTIVES, wanted, ("0", "1"))
    topology = devices.topology
    path = devices.path
    uses_nccl = path.between_ranks is Library.TENSORFLOW and path.has_local_collectives
    if not uses_nccl or not are_gpus(devices.own) or topology.num_replicas == 1:
        return ""

    # A program has one group of GPUs, so a hierarchy must have only one level.
    has_one_level = topology.num_hosts in (1, topology.num_replicas)
    is_flat = algorithm in ("auto", "engine") or (algorithm == "hierarchical" and has_one_level)
    fallback_reasons = {
        f"{XLA_COLLECTIVES}=0": wanted == "0",
        **features,
        # The programs of one process's GPUs wait for each other on the host: see
        # docs/how_it_works/xla_collectives.md.
        "several GPUs in one process": len(devices.replicas) > 1,
        "an earlier strategy on another GPU": is_another_gpu_numbered(devices.replicas[0]),
        f"algorithm={algorithm!r}": not is_flat,
        "this version or build of TensorFlow": not (HAS_XLA_COLLECTIVES and can_set_ids()),
    }
    own = [*fallback_reasons.values(), True].index(True)
    first = min(coordinator.gather("decide on collectives inside XLA", own))
    return [*fallback_reasons, None][first]


def check_xla_reduction(group: ProcessGroup) -> None:
    """Checks the all-reduce of a known gradient inside XLA, which also creates its communicator.

    This is a collective: every rank must call it.
    """
    world = group.global_world
    known = np.array([1.0, -2.0, 0.5], np.float32)
    purpose = "check the all-reduce inside XLA"
    remedy = f"Set {XLA_COLLECTIVES}=0 to do without it."

    def step() -> tf.Tensor:
        with group.reducing_in_xla():
            group.barrier(lambda: purpose)
            return group.all_reduce([[tf.constant(known * (world.rank + 1))]])[0]

    compiled = tf.function(
        lambda: run_compiled(step, [group.device], True, _log.debug), autograph=False
    ).get_concrete_function()
    group.barrier(lambda: purpose)  # waiting for a slow rank must not count towards the time-out
    try:
        result = start_watchdog().watch("inside XLA", [], compiled).numpy()
    except tf.errors.OpError as error:
        message = f"A test all-reduce inside XLA has failed. {remedy}"
        raise CommunicationError(message, rank=world.rank) from error
    expected = known * world.size * (world.size + 1) / 2
    if not (result == expected).all():
        message = f"A test all-reduce inside XLA did not return {expected}. {remedy}"
        raise RankMismatchError(message, result=result.tolist(), rank=world.rank)

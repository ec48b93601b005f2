"""Compiles the training step in advance for the batch sizes that follow the loss of a rank."""

from __future__ import annotations

import os
from collections.abc import Callable

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.step.context import JitInfo
from tfdist.step.runner import StepRunner

_SWITCH = "TFDIST_PRECOMPILE"


def precompile(
    step: Callable[[], object], model: keras.Model, runner: StepRunner, min_ranks: int
) -> None:
    """Compiles the step for a job with one rank fewer, by running it and undoing its effects.

    This is a collective: every rank must call it.

    Losing a rank changes the shapes of the shards. XLA compiles the step again for each shape,
    which takes far longer than the rest of a recovery. Under `jit_compile="auto"` nothing is
    compiled in advance, since the step may have fallen back to running Python functions, which
    cannot be undone.
    """
    group = runner.group
    world = runner.group.global_world
    is_strict = not JitInfo(model).jit_is_auto
    is_compiled = model.jit_compile and (is_strict or JitInfo(model).may_precompile)
    if (
        not is_compiled
        or group.is_joining
        or world.size <= min_ranks
        or len(set(world.topology.devices)) > 1
    ):
        return
    is_retraced = group.has_constants or group.elastic_reducer is not None  # after a loss anyway
    # A snapshot does not hold this state, so the step could not be undone.
    has_other_state = runner.sync.has_local_steps or runner.noise_scale_meter is not None
    is_off = os.environ.get(_SWITCH) == "0"
    skips = is_off or is_retraced or has_other_state
    if int(group.barrier(lambda: "compile the step for fewer ranks", int(skips))):
        return

    smaller = Topology(world.topology.hosts[:-1], world.topology.devices[:-1])
    before = runner.state.snapshot()
    for rank in sorted({0, smaller.size - 1}):  # the largest shards, and the smallest
        group.reconfigure(World(rank, smaller, is_elastic=True))
        try:
            step()
        # Other ranks are within the step, so this one cannot just skip it.
        except tf.errors.ResourceExhaustedError as error:
            advice = (
                "The job would run out of memory with one rank fewer: lower the batch size, or "
                f"set {_SWITCH}=0 to train anyway."
            )
            raise type(error)(error.node_def, error.op, f"{advice} {error.message}") from error
        finally:
            group.reconfigure(world)
            runner.state.restore(before)

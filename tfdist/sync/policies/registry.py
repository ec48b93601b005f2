"""The sync policy that runs each of the settings in `tfdist.sync`."""

import functools
import itertools
from collections.abc import Callable
from typing import NamedTuple

import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.background import AtOnce, BackgroundReducer
from tfdist.comm.reducers.base import BucketReducer
from tfdist.step.runner import StepRunner
from tfdist.sync import BoundedStaleness, FederatedAveraging, LocalSGD
from tfdist.sync.base import Sync
from tfdist.sync.policies.base import LocalStepPolicy
from tfdist.sync.policies.federated import FederatedRounds
from tfdist.sync.policies.packing import BeginSum
from tfdist.sync.policies.periodic import PeriodicAveraging
from tfdist.sync.policies.stale import StaleGradients
from tfdist.sync.policies.streaming import StreamingRounds

# Horovod matches operations by name in the whole process, so each strategy needs a name of its own.
_numbers = itertools.count()


class PolicyContext(NamedTuple):
    """What a policy is built from."""

    runner: StepRunner
    compresses: bool
    background_all_reduce: Callable[[], BeginSum]
    """Creates an all-reduce of arrays that runs beside the steps."""


def _local_sgd(sync: LocalSGD, context: PolicyContext) -> LocalStepPolicy:
    group = context.runner.group
    inside: Subgroup | None = group.split(group.global_world.topology.groups) if sync.scope == "hosts" else None
    if sync.fragments > 1:
        return StreamingRounds(sync, context.runner, context.background_all_reduce(), inside)
    return PeriodicAveraging(sync, context.runner, compresses=context.compresses, inside=inside)


POLICIES: dict[type[Sync], Callable[..., LocalStepPolicy]] = {
    LocalSGD: _local_sgd,
    FederatedAveraging: lambda sync, context: FederatedRounds(sync, context.runner, compresses=context.compresses),
    BoundedStaleness: lambda sync, context: StaleGradients(sync, context.runner, context.background_all_reduce()),
}
"""To add one, subclass `Sync` and `LocalStepPolicy`, and list them here."""


def create_sync_policy(
    sync: Sync, runner: StepRunner, exact: BucketReducer, backend: Backend, *, compresses: bool
) -> LocalStepPolicy:
    """The policy of some settings, or of their nearest base class."""
    create = next(POLICIES[cls] for cls in type(sync).__mro__ if cls in POLICIES)
    return create(sync, PolicyContext(runner, compresses, functools.partial(_background_all_reduce, exact, backend)))


def _background_all_reduce(exact: BucketReducer, backend: Backend) -> BeginSum:
    if isinstance(exact, BackgroundReducer):
        return exact.begin
    name = f"tfdist.delayed.{next(_numbers)}"

    # TensorFlow tells Horovod the name only in a graph.
    @tf.function(input_signature=[tf.TensorSpec([None], tf.float32)], autograph=False)
    def all_reduce(tensor: tf.Tensor) -> tf.Tensor:
        return backend.all_reduce([tensor], name)[0]

    return BackgroundReducer(AtOnce(lambda array: all_reduce(tf.constant(array)).numpy())).begin

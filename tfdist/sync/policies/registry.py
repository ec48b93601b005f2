"""The sync policy that runs each of the settings in `tfdist.sync`."""

import functools
import itertools
from collections.abc import Callable

import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.reducers.background import BackgroundReducer, BlockingAllReduce
from tfdist.comm.reducers.base import BucketReducer
from tfdist.errors import InvalidArgumentError
from tfdist.step.runner import StepRunner
from tfdist.sync import BoundedStaleness, FederatedAveraging, LocalSGD
from tfdist.sync.base import Sync
from tfdist.sync.policies.base import LocalStepPolicy, PolicyContext
from tfdist.sync.policies.federated import FederatedRounds
from tfdist.sync.policies.packing import AsyncAllReduce
from tfdist.sync.policies.periodic import PeriodicAveraging
from tfdist.sync.policies.stale import StaleGradients
from tfdist.sync.policies.streaming import StreamingRounds

# Horovod matches operations by name in the whole process, so each strategy needs a name of its own.
_numbers = itertools.count()


POLICIES: dict[type[Sync], Callable[..., LocalStepPolicy]] = {
    LocalSGD: lambda sync, context: (StreamingRounds if sync.fragments > 1 else PeriodicAveraging)(sync, context),
    FederatedAveraging: FederatedRounds,
    BoundedStaleness: StaleGradients,
}
"""To add one, subclass `Sync` and `LocalStepPolicy` in a new module, and list them here."""


def policy_for(sync: Sync) -> Callable[..., LocalStepPolicy]:
    """The policy that is registered for the class of some settings, or for its nearest base class."""
    for cls in type(sync).__mro__:
        if cls in POLICIES:
            return POLICIES[cls]
    raise InvalidArgumentError(f"`sync` has no policy: register one in {__name__}.POLICIES.", sync=type(sync).__name__)


def create_sync_policy(
    sync: Sync, runner: StepRunner, exact: BucketReducer, backend: Backend, *, compresses: bool
) -> LocalStepPolicy:
    """Creates the policy of some settings."""
    return policy_for(sync)(sync, PolicyContext(runner, compresses, functools.partial(_background_all_reduce, exact, backend)))


def _background_all_reduce(exact: BucketReducer, backend: Backend) -> AsyncAllReduce:
    if isinstance(exact, BackgroundReducer):
        return exact.begin
    name = f"tfdist.delayed.{next(_numbers)}"

    # TensorFlow tells Horovod the name only in a graph.
    @tf.function(input_signature=[tf.TensorSpec([None], tf.float32)], autograph=False)
    def all_reduce(tensor: tf.Tensor) -> tf.Tensor:
        return backend.all_reduce([tensor], name)[0]

    return BackgroundReducer(BlockingAllReduce(lambda array: all_reduce(tf.constant(array)).numpy())).begin

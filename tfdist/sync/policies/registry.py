"""The sync policy that runs each of the settings in `tfdist.sync`."""

from collections.abc import Callable

from tfdist.errors import InvalidArgumentError
from tfdist.step.runner import StepRunner
from tfdist.sync import Asynchronous, BoundedStaleness, FederatedAveraging, LocalSGD
from tfdist.sync.base import Sync
from tfdist.sync.policies.base import LocalStepPolicy
from tfdist.sync.policies.federated import FederatedRounds
from tfdist.sync.policies.parameter_server.policy import ParameterServerPolicy
from tfdist.sync.policies.periodic import PeriodicAveraging
from tfdist.sync.policies.stale import StaleGradients
from tfdist.sync.policies.streaming import StreamingRounds


def _local_sgd_policy(sync: LocalSGD, runner: StepRunner) -> LocalStepPolicy:
    if sync.fragments > 1:
        return StreamingRounds(sync, runner)
    return PeriodicAveraging(sync, runner)


POLICIES: dict[type[Sync], Callable[..., LocalStepPolicy]] = {
    LocalSGD: _local_sgd_policy,
    FederatedAveraging: FederatedRounds,
    BoundedStaleness: StaleGradients,
    Asynchronous: ParameterServerPolicy,
}
"""To add one, subclass `Sync` and `LocalStepPolicy` in a new module, and list them here."""


def policy_for(sync: Sync) -> Callable[..., LocalStepPolicy]:
    """Returns the policy registered for the class of `sync`, or for its nearest base class."""
    for cls in type(sync).__mro__:
        if cls in POLICIES:
            return POLICIES[cls]
    raise InvalidArgumentError(
        f"`sync` has no policy: register one in {__name__}.POLICIES.", sync=type(sync).__name__
    )

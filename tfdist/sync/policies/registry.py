"""The sync policy that runs each of the settings in `tfdist.sync`."""

from collections.abc import Callable

from tfdist.errors import InvalidArgumentError
from tfdist.sync import BoundedStaleness, FederatedAveraging, LocalSGD
from tfdist.sync.base import Sync
from tfdist.sync.policies.base import LocalStepPolicy
from tfdist.sync.policies.federated import FederatedRounds
from tfdist.sync.policies.periodic import PeriodicAveraging
from tfdist.sync.policies.stale import StaleGradients
from tfdist.sync.policies.streaming import StreamingRounds

POLICIES: dict[type[Sync], Callable[..., LocalStepPolicy]] = {
    LocalSGD: lambda sync, runner: (StreamingRounds if sync.fragments > 1 else PeriodicAveraging)(
        sync, runner
    ),
    FederatedAveraging: FederatedRounds,
    BoundedStaleness: StaleGradients,
}
"""To add one, subclass `Sync` and `LocalStepPolicy` in a new module, and list them here."""


def policy_for(sync: Sync) -> Callable[..., LocalStepPolicy]:
    """The policy that is registered for the class of some settings, or for its nearest base
    class.
    """
    for cls in type(sync).__mro__:
        if cls in POLICIES:
            return POLICIES[cls]
    raise InvalidArgumentError(
        f"`sync` has no policy: register one in {__name__}.POLICIES.", sync=type(sync).__name__
    )

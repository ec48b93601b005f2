"""A complete sync policy in one file: ranks train alone for an epoch, and then continue from the
mean of their weights.
"""

from tfdist._compat.variables import first_copy, unwrap
from tfdist.state.store import assign
from tfdist.sync.base import Sync
from tfdist.sync.policies.base import LocalStepPolicy


class EpochAveraging(Sync):
    """The settings that a user passes as `sync`."""

    def __init__(self, shrink):
        self.shrink = shrink


class EpochAveragingPolicy(LocalStepPolicy):
    has_local_state = True

    def _round_variables(self):
        return [self._peers.held(unwrap(weight)) for weight in self._model.trainable_weights]

    def _deltas(self, share):
        return [share * first_copy(weight) for weight in self._round_variables()]

    def _apply(self, totals):
        for weight, mean in zip(self._round_variables(), totals, strict=True):
            assign(weight, self._sync.shrink * mean)

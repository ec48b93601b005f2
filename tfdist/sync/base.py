"""The base class of the settings that a strategy takes as `sync`."""

from tfdist.compatibility import Feature, Features
from tfdist.errors import InvalidArgumentError


class Sync:
    """The settings of a sync policy; `tfdist.sync.policies.registry` says which policy runs them."""

    def get_config(self) -> dict[str, object]:
        """The settings, which must be the same on all ranks."""
        found = dict(vars(self))
        outer = found.get("outer_optimizer")
        if outer is not None:  # Keras numbers optimizers in the order of creation
            found["outer_optimizer"] = {**outer.get_config(), "name": type(outer).__name__}
        return found

    @property
    def features(self) -> Features:
        """What these settings are in the table of `tfdist.compatibility`."""
        return dict.fromkeys((Feature.SYNC, Feature.RANK_SYNC, Feature.CUSTOM_SYNC), type(self).__name__)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sync) and self.get_config() == other.get_config()

    def __hash__(self) -> int:
        return hash(frozenset(vars(self)))  # the names alone, since an optimizer is equal to another one with the same settings


def check_outer_optimizer(optimizer: object) -> None:
    """Refuses anything but None or an unused Keras optimizer."""
    if optimizer is not None and not hasattr(optimizer, "apply_gradients"):
        raise InvalidArgumentError("`outer_optimizer` must be a Keras optimizer.", outer_optimizer=optimizer)
    if getattr(optimizer, "_trainable_variables", None) or getattr(optimizer, "_index_dict", None):  # Keras 3, Keras 2
        raise InvalidArgumentError("`outer_optimizer` is built for other variables: pass a new one.", outer_optimizer=optimizer)

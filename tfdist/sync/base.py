"""What ways to exchange have in common."""

from typing import Any

from tfdist.compatibility import Feature, Features


class Sync:
    """A way to exchange, whose settings must be the same on all ranks."""

    def get_config(self) -> dict[str, Any]:
        """What must be the same on all ranks."""
        found = dict(vars(self))
        outer = found.get("outer_optimizer")
        if outer is not None:  # Keras numbers optimizers in the order of their making
            found["outer_optimizer"] = {**outer.get_config(), "name": type(outer).__name__}
        return found

    @property
    def features(self) -> Features:
        """What these settings are in the table of `tfdist.compatibility`."""
        return dict.fromkeys((Feature.SYNC, Feature.STATEFUL_SYNC), type(self).__name__)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sync) and self.get_config() == other.get_config()

    def __hash__(self) -> int:
        return hash(frozenset(vars(self)))  # the names alone, since an optimizer is equal to another one with the same settings


def check_outer_optimizer(optimizer: Any) -> None:
    """Refuses what is no Keras optimizer, or has trained something."""
    if optimizer is not None and not hasattr(optimizer, "apply_gradients"):
        raise ValueError(f"`outer_optimizer` must be a Keras optimizer. Received: outer_optimizer={optimizer!r}.")
    if getattr(optimizer, "_trainable_variables", None) or getattr(optimizer, "_index_dict", None):  # Keras 3, Keras 2
        raise ValueError(
            "`outer_optimizer` must be one that has trained nothing: it gets the changes of all weights. Received: "
            f"{type(optimizer).__name__}, built for others."
        )

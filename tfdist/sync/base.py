"""The base class of the settings that a strategy takes as `sync`."""

from collections.abc import Callable
from typing import Generic, TypeVar

from tfdist.compatibility import Feature, Features
from tfdist.errors import InvalidArgumentError

_Value = TypeVar("_Value")


class Deferred(Generic[_Value]):
    """An attribute that may be set to a function, which creates the value on the first read.

    Creating an optimizer or a dataset initializes TensorFlow, after which a strategy can neither
    assign GPUs nor connect them. `check` validates a value, and returns what to store.
    """

    def __init__(self, check: Callable[[_Value], _Value]) -> None:
        self._check = check

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __set__(self, instance: object, value: _Value | Callable[[], _Value]) -> None:
        if callable(value):
            vars(instance)[self._name] = value
        else:
            vars(instance)[self._name] = self._check(value)

    def __get__(self, instance: object, owner: type | None = None) -> _Value:
        if instance is None:
            return self  # type: ignore[return-value]
        attributes = vars(instance)
        if callable(attributes[self._name]):
            value = attributes[self._name]()
            if value is None or callable(value):
                raise InvalidArgumentError(
                    f"The function passed as `{self._name}` must return its value.",
                    **{self._name: value},
                )
            attributes[self._name] = self._check(value)
        stored: _Value = attributes[self._name]
        return stored


class Sync:
    """The settings of a sync policy, which `tfdist.sync.policies.registry` maps to the policy."""

    def get_config(self) -> dict[str, object]:
        """Returns the settings, which must be the same on all ranks."""
        config = dict(vars(self))
        outer = getattr(self, "outer_optimizer", None)
        if outer is not None:  # Keras numbers optimizers in the order of creation
            config["outer_optimizer"] = {**outer.get_config(), "name": type(outer).__name__}
        return config

    @property
    def features(self) -> Features:
        """The features of these settings, which `tfdist.compatibility` checks for conflicts."""
        return dict.fromkeys(
            (Feature.SYNC, Feature.RANK_SYNC, Feature.CUSTOM_SYNC), type(self).__name__
        )

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sync) and self.get_config() == other.get_config()

    def __hash__(self) -> int:
        # The names alone, since an optimizer is equal to another one with the same settings.
        return hash(frozenset(vars(self)))


def _deferrable(sync: Sync) -> list[str]:
    return [name for name in vars(sync) if isinstance(getattr(type(sync), name, None), Deferred)]


def eager_arguments(sync: Sync) -> list[str]:
    """Returns the names of the `Deferred` arguments that hold an object instead of a function."""
    values = vars(sync)
    return [
        name
        for name in _deferrable(sync)
        if values[name] is not None and not callable(values[name])
    ]


def create_deferred(sync: Sync) -> None:
    """Creates the values of the `Deferred` arguments that are still functions, by calling them."""
    for name in _deferrable(sync):
        getattr(sync, name)


def check_outer_optimizer(optimizer: _Value) -> _Value:
    """Returns the argument if it is None or an unused Keras optimizer, and otherwise raises."""
    if optimizer is not None and not hasattr(optimizer, "apply_gradients"):
        raise InvalidArgumentError(
            "`outer_optimizer` must be a Keras optimizer, or return one.", outer_optimizer=optimizer
        )
    # Keras 3 sets the first attribute when it builds an optimizer, and Keras 2 the second.
    if getattr(optimizer, "_trainable_variables", None) or getattr(optimizer, "_index_dict", None):
        raise InvalidArgumentError(
            "`outer_optimizer` is built for other variables: pass a new one.",
            outer_optimizer=optimizer,
        )
    return optimizer

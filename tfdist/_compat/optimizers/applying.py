"""How an optimizer is made to take a step."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from tfdist._compat.keras_version import keras, KERAS_3

Gradients = list[Any]
Variables = list[Any]
_SUM_METHOD = "_all_reduce_sum_gradients"


def deserialize(config: Any, custom_objects: Any = None) -> Any:
    """The optimizer that Keras has serialized; one that is an optimizer already is returned."""
    return keras.optimizers.deserialize(config, custom_objects=custom_objects) if isinstance(config, dict) else config


def build(optimizer: Any, variables: Variables) -> None:
    if not hasattr(optimizer, "build"):
        optimizer._create_all_weights(variables)  # a legacy optimizer of Keras 2
    elif not (KERAS_3 and optimizer.built):
        optimizer.build(variables)


def apply_local(optimizer: Any, gradients: Gradients, variables: Variables) -> None:
    """Lets an optimizer take a step, given what one replica computed."""
    if KERAS_3:
        optimizer.apply(gradients, variables)
    else:
        optimizer.apply_gradients(list(zip(gradients, variables, strict=True)))


def apply_reduced(optimizer: Any, sums: Gradients, variables: Variables) -> None:
    """Lets an optimizer take a step, given the sums over all replicas."""
    pairs = list(zip(sums, variables, strict=True))
    if hasattr(optimizer, "apply_reduced"):
        optimizer.apply_reduced(sums, variables)
    elif KERAS_3:
        with given_reduced(optimizer):
            optimizer.apply(sums, variables)
    elif hasattr(optimizer, "aggregate_gradients"):
        optimizer.apply_gradients(pairs, skip_gradients_aggregation=True)
    else:
        optimizer.apply_gradients(pairs, experimental_aggregate_gradients=False)


@contextlib.contextmanager
def given_reduced(optimizer: Any) -> Iterator[None]:
    """Lets an optimizer of Keras 3 take the gradients that it is given for sums.

    It has no argument for it, so its method is hidden meanwhile. Replicas pass it in step with each other, and each of them may be
    the last to leave.
    """
    before = vars(optimizer).get(_SUM_METHOD)  # that of an optimizer which is sharded, or another replica's
    given = before if isinstance(before, _AsTheyAre) else _AsTheyAre(before)
    object.__setattr__(optimizer, _SUM_METHOD, given)
    given.replicas += 1
    try:
        yield
    finally:
        given.replicas -= 1
        if not given.replicas:
            given.leave(optimizer)


def is_given_reduced(optimizer: Any) -> bool:
    """Whether an optimizer of Keras 3 is being given sums by the one around it."""
    return isinstance(vars(optimizer).get(_SUM_METHOD), _AsTheyAre)


class _AsTheyAre:
    """Stands for a method that sums gradients, while some replicas have sums."""

    def __init__(self, hidden: Any) -> None:
        self._hidden, self.replicas = hidden, 0

    def __call__(self, grads_and_vars: Sequence[Any]) -> Sequence[Any]:
        return grads_and_vars

    def leave(self, optimizer: Any) -> None:
        """Gives back to the optimizer what was hidden: its own, or its class's."""
        if self._hidden is None:
            object.__delattr__(optimizer, _SUM_METHOD)
        else:
            object.__setattr__(optimizer, _SUM_METHOD, self._hidden)

"""The base class of optimizers that wrap another one."""

from __future__ import annotations

import abc
from collections.abc import Iterable, Sequence
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.applying import build, deserialize, Gradients, Variables
from tfdist._compat.optimizers.bases import WrapperBase
from tfdist._compat.optimizers.interception import check_wrappable, skips_reduction
from tfdist._compat.optimizers.slots import Slots
from tfdist.comm.tensors import Gradient
from tfdist.errors import InvalidArgumentError
from tfdist.integration.optimizers.apply import distributed_apply
from tfdist.integration.optimizers.reduction import all_reduce_gradients
from tfdist.step.components import Pairs


def _of_inner(name: str) -> property:
    """Returns a property that forwards to the inner optimizer."""
    return property(
        lambda self: getattr(self.inner_optimizer, name),
        lambda self, value: setattr(self.inner_optimizer, name, value),
    )


class Wrapper(Slots, WrapperBase, abc.ABC):
    """An optimizer that transforms gradients, and leaves the update to an inner optimizer."""

    wants_local = False

    def __init__(self, optimizer: keras.optimizers.Optimizer, name: str) -> None:
        check_wrappable(optimizer)
        super().__init__(name)
        self.inner_optimizer = optimizer

    def apply_local(self, gradients: Gradients, variables: Variables) -> None:
        """Takes a step with one replica's gradients; called in each replica."""
        self.apply_reduced(all_reduce_gradients(gradients, variables), variables)

    @abc.abstractmethod
    def apply_reduced(self, reduced: Gradients, variables: Variables) -> None:
        """Takes a step with the reduced gradients; called in each replica."""

    def create_variables(self, variables: Variables) -> None:
        """Creates this optimizer's own state; called once."""

    def build(self, variables: Sequence[tf.Variable]) -> None:
        if not getattr(self, "_wrapper_is_built", False):
            self._wrapper_is_built = True
            self._build_base(variables)
            self.create_variables(list(variables))
        build(self.inner_optimizer, list(variables))

    @tf.autograph.experimental.do_not_convert
    @distributed_apply
    def apply(self, grads: Gradients, trainable_variables: Variables | None = None) -> None:
        if trainable_variables is None:
            variables = list(self._trainable_variables)
        else:
            variables = list(trainable_variables)
        if not self.built:
            self.build(variables)
        self.apply_local(*_with_gradients(grads, variables))

    if not KERAS_3:

        @tf.autograph.experimental.do_not_convert
        @distributed_apply
        def apply_gradients(
            self, grads_and_vars: Pairs, name: str | None = None, **kwargs: object
        ) -> tf.Variable:
            grads, variables = zip(*grads_and_vars, strict=True)
            with tf.init_scope():
                self.build(variables)
            if skips_reduction(kwargs):
                self.apply_reduced(*_with_gradients(grads, list(variables)))
            else:
                self.apply_local(*_with_gradients(grads, list(variables)))
            return self.iterations

    def exclude_from_weight_decay(self, *args: object, **kwargs: object) -> None:
        self.inner_optimizer.exclude_from_weight_decay(*args, **kwargs)

    def finalize_variable_values(self, var_list: Variables) -> None:
        if hasattr(self.inner_optimizer, "finalize_variable_values"):
            self.inner_optimizer.finalize_variable_values(var_list)

    learning_rate = lr = _of_inner("learning_rate")
    iterations = _of_inner("iterations")

    def get_config(self) -> dict[str, object]:
        return {"name": self.name, "optimizer": keras.optimizers.serialize(self.inner_optimizer)}

    @classmethod
    def from_config(
        cls, config: dict[str, Any], custom_objects: dict[str, object] | None = None
    ) -> Wrapper:
        inner = deserialize(config["optimizer"], custom_objects)
        arguments = {name: value for name, value in config.items() if name != "optimizer"}
        return cls(inner, **arguments)


def _with_gradients(
    gradients: Iterable[Gradient | None], variables: Variables
) -> tuple[Gradients, Variables]:
    pairs = [(g, v) for g, v in zip(gradients, variables, strict=True) if g is not None]
    if not pairs:
        raise InvalidArgumentError(
            "No gradients were given for any variable.", variables=[v.name for v in variables]
        )
    return [g for g, _ in pairs], [v for _, v in pairs]

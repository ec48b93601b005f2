"""Keras's training step on a worker, which sends its gradients to the server to be applied."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import unwrap, variable_path
from tfdist.comm.tensors import Gradient, scale
from tfdist.errors import UnsupportedStepError
from tfdist.integration.optimizers.reduction import all_reduce_gradients
from tfdist.state.store import StateStore
from tfdist.step.step import Step
from tfdist.sync.policies.parameter_server.write_rules import WriteRules


@contextlib.contextmanager
def tracing_worker_step(step: Step, rules: WriteRules, state: StateStore) -> Iterator[None]:
    """Returns a context in which a step is traced without the optimizer's update.

    The gradients are kept for the server instead. On exit, `rules` checks the variables that the
    traced step writes.
    """
    model: keras.Model = step.model
    optimizer = model.optimizer
    graph = tf.compat.v1.get_default_graph()
    start = len(graph.get_operations())
    update_at: int | None = None
    trained: list[tf.Variable] = []

    def hand_over(grads_and_vars: Iterable[tuple[Gradient | None, keras.Variable]]) -> None:
        nonlocal update_at
        pairs = [(gradient, weight) for gradient, weight in grads_and_vars if gradient is not None]
        weights = [weight for _, weight in pairs]
        _check_weights(weights)
        gradients = [gradient for gradient, _ in pairs]
        loss_scale = optimizer.scale_loss(1.0)
        if tf.is_tensor(loss_scale) or loss_scale != 1.0:
            gradients = [scale(gradient, 1 / loss_scale) for gradient in gradients]
        all_reduce_gradients(gradients, weights)  # of one replica; it ends in `exchange`
        trained.extend(map(unwrap, weights))
        update_at = len(graph.get_operations())

    own = vars(optimizer).get("apply_gradients")
    vars(optimizer)["apply_gradients"] = hand_over
    try:
        with step.override(on_normalization=rules.counters.count):
            yield
    finally:
        del vars(optimizer)["apply_gradients"]
        if own is not None:
            vars(optimizer)["apply_gradients"] = own

    if update_at is not None:
        operations = graph.get_operations()
        halves = (operations[start:update_at], operations[update_at:])
        rules.check_step(model, trained, halves, state.variables)


def _check_weights(weights: list[keras.Variable]) -> None:
    if not weights:
        raise UnsupportedStepError(
            "No weight has a gradient: check that the loss depends on the trainable weights.",
            weights=0,
        )
    for weight in weights:
        if weight.overwrite_with_gradient:
            raise UnsupportedStepError(
                "`Asynchronous` cannot train a variable that its gradient overwrites, as with "
                "float8. Train with the default `sync`.",
                variable=variable_path(weight),
            )

"""The training state that `RollbackOnDivergence` returns to."""

from __future__ import annotations

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.learning_rate import has_rate_variable, rate_variable
from tfdist._compat.optimizers.slots import reset_moments, variable_keys
from tfdist._compat.variables import optimizers_of
from tfdist.state.training_state import training_variables
from tfdist.step.runner import runner_of


class RollbackPoint:
    """A snapshot of a model and its optimizers, without the learning rate, which follows the position in training."""

    def __init__(self, model: keras.Model) -> None:
        self._strategy, self._runner = model.distribute_strategy, runner_of(model.distribute_strategy)
        rate = rate_variable(model.optimizer) if has_rate_variable(model.optimizer) else None
        self._snapshot = self._runner.state.snapshot(each for each in training_variables(model) if each is not rate)
        self._unbuilt = [each for each in optimizers_of(model)[1:] if not variable_keys(each)]

    def restore(self) -> None:
        for optimizer in self._unbuilt:  # its state was created by its first step, after the snapshot
            reset_moments(optimizer, self._strategy, None, ())
        self._runner.state.restore(self._snapshot)
        self._runner.compression_state.current().rescale(0.0)  # the residuals are of the gradients that diverged

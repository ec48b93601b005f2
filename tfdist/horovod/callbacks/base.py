"""The base class of Horovod's callbacks, which checks that the ranks train one model."""

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.interception import interceptor_within
from tfdist._compat.optimizers.nested import nested
from tfdist.errors import UsageError
from tfdist.graph.user_code import is_keras_module
from tfdist.horovod.basics import size
from tfdist.horovod.gradients import has_been_reduced
from tfdist.horovod.job import current_job
from tfdist.horovod.reduced import signature_of

Logs = dict[str, float] | None


class HorovodCallback(keras.callbacks.Callback):
    """A callback for a model whose gradients are reduced."""

    def _check_optimizer(self) -> None:
        """Raises if `fit` trains without reducing gradients over the ranks.

        Call it after a batch, when the step has been traced.
        """
        is_in_fit = bool(getattr(self, "params", None))  # a custom loop need not set any
        if is_in_fit and size() > 1 and _trains_without_all_reduce(self.model):
            raise UsageError(
                "The optimizer does not reduce gradients, so each rank would train a model of its "
                "own. Wrap it in `hvd.DistributedOptimizer`, and load models with "
                "`hvd.load_model`. If that is intended, remove Horovod's callbacks.",
                optimizer=type(self.model.optimizer).__name__,
                callback=type(self).__name__,
            )


def _trains_without_all_reduce(model: keras.Model) -> bool:
    # A custom step may call `allreduce` itself, and accumulation may not have reduced anything yet.
    step = getattr(getattr(model, "train_step", None), "__func__", None)
    if step is not keras.Model.train_step or model.train_function is None:
        return False
    if interceptor_within(model.optimizer) is not None:
        return False
    weights = model.trainable_weights
    reduced_by_script = current_job().reduced_by_script
    if reduced_by_script.issuperset(map(signature_of, weights)):
        return False
    if all(map(_only_applies_gradients, nested(model.optimizer))):
        return True
    # Other optimizers may reduce gradients themselves, or pass them on to one that does.
    return not reduced_by_script and not any(map(has_been_reduced, weights))


def _only_applies_gradients(optimizer: keras.optimizers.Optimizer) -> bool:
    module = type(optimizer).__module__
    is_known = is_keras_module(module) or module.startswith("tfdist.")
    return is_known and type(optimizer).__name__ != "MultiOptimizer"

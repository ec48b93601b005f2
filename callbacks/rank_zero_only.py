"""A wrapper that runs another callback on rank 0 alone."""

import functools

from tfdist._compat.keras_version import keras
from tfdist.errors import ArgumentTypeError, InvalidArgumentError
from tfdist.integration.rank_zero import is_rank_zero

# Names, since Keras 2 lacks some of these classes.
_NEEDED_ON_ALL_RANKS = {
    "BackupAndRestore",
    "CheckpointAndResume",
    "EarlyStopping",
    "LearningRateScheduler",
    "ReduceLROnPlateau",
    "SwapEMAWeights",
    "TerminateOnNaN",
}


class RankZeroOnly(keras.callbacks.Callback):
    """Runs a callback that logs or writes files on rank 0 alone.

    The callback may read the logs and the weights. It must not change the model or its optimizer,
    or call `evaluate`, `predict` or a collective, since these need all ranks.

    When an elastic job loses rank 0, the next rank's copy takes over, starting with
    `on_train_begin`.

    Args:
        callback: The callback to run. Pass one on every rank.

    Raises:
        InvalidArgumentError: If it is a callback of Keras or tfdist that changes training.

    Example:
        >>> announce = keras.callbacks.LambdaCallback(on_train_end=lambda logs: print("done"))
        >>> history = model.fit(x, y, verbose=0, callbacks=[RankZeroOnly(announce)])
        done
    """

    # Under a strategy, `fit` replaces the wrapper by its callback, so that checkpoints and Keras
    # see the real class. The hooks below serve all other uses.
    is_rank_zero_only = True

    def __init__(self, callback: keras.callbacks.Callback) -> None:
        super().__init__()
        if not isinstance(callback, keras.callbacks.Callback):
            raise ArgumentTypeError(
                "`RankZeroOnly` takes one Keras callback. For a function, use "
                "`tfdist.rank_zero_only`.",
                type=type(callback).__name__,
            )
        class_names = {cls.__name__ for cls in type(callback).__mro__}
        if class_names & _NEEDED_ON_ALL_RANKS or getattr(callback, "steers", False):
            raise InvalidArgumentError(
                "This callback changes training, so it must run on all ranks: pass it without "
                "`RankZeroOnly`.",
                callback=type(callback).__name__,
            )
        self.callback = callback

    def _forward(self, hook: str, *args: object, **kwargs: object) -> None:
        if is_rank_zero():
            getattr(self.callback, hook)(*args, **kwargs)


for _hook in dir(keras.callbacks.Callback):
    if _hook.startswith("on_") or _hook in ("set_model", "set_params"):
        setattr(RankZeroOnly, _hook, functools.partialmethod(RankZeroOnly._forward, _hook))

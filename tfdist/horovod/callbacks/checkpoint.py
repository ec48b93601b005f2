"""A checkpoint callback whose path is set later."""

from tfdist._compat.keras_version import keras
from tfdist.errors import InvalidArgumentError
from tfdist.horovod.callbacks.base import Logs


class BestModelCheckpoint(keras.callbacks.ModelCheckpoint):
    """Keras's `ModelCheckpoint` with `save_best_only`. Set its `filepath` before `fit`.

    Every rank that has this callback writes the file, so add it on only one rank.

    Example:
        >>> import tempfile
        >>> import tfdist.horovod.keras as hvd
        >>> checkpoint = hvd.callbacks.BestModelCheckpoint("loss")
        >>> checkpoint.filepath = f"{tempfile.mkdtemp()}/best.keras"
        >>> history = model.fit(x, y, callbacks=[checkpoint], verbose=0)
    """

    def __init__(
        self,
        monitor: str = "val_loss",
        verbose: int = 0,
        *,  # Horovod's two Keras packages order the rest differently
        save_weights_only: bool = False,
        mode: str = "auto",
        save_freq: str | int = "epoch",
    ) -> None:
        super().__init__(
            "unset.weights.h5" if save_weights_only else "unset.keras",  # Keras 3 checks the suffix
            monitor,
            verbose,
            save_best_only=True,
            save_weights_only=save_weights_only,
            mode=mode,
            save_freq=save_freq,
        )
        self.filepath: str | None = None

    def on_train_begin(self, logs: Logs = None) -> None:
        if self.filepath is None:
            raise InvalidArgumentError(
                "`BestModelCheckpoint` takes no path as an argument. Before `fit`, write "
                '`callback.filepath = "best.keras"`.',
                filepath=None,
            )
        self.filepath = str(self.filepath)
        super().on_train_begin(logs)

"""The batch source: what one rank reads in the steps of a Keras method or a custom training loop."""

from typing import Protocol

import tensorflow as tf


class BatchSource(Protocol):
    """Implemented by `GlobalInput`, `PerRankInput`, `PreshardedInput` and the clients of federated averaging."""

    @property
    def dataset(self) -> tf.data.Dataset:
        """What this rank iterates."""

"""Python datasets, and the iterators that Keras creates, for Keras 2 and Keras 3."""

from __future__ import annotations

from tfdist._compat.keras_version import keras, KERAS_3


def py_dataset_class() -> type:
    """Returns `PyDataset`, which Keras 2 calls `Sequence`."""
    return keras.utils.PyDataset if KERAS_3 else keras.utils.Sequence


def count_batches(dataset: keras.utils.PyDataset) -> int | None:
    """Returns the length of a `PyDataset` or of Keras 2's `Sequence`; None if it is endless."""
    return dataset.num_batches if KERAS_3 else len(dataset)


def worker_arguments(dataset: keras.utils.PyDataset, batches_per_worker: int) -> dict[str, object]:
    """Returns the arguments of a `PyDataset` with the workers of another, and room in its queue.

    In Keras 2, these are arguments of `fit` instead.
    """
    if not KERAS_3:
        return {}
    return {
        "workers": dataset.workers,
        "use_multiprocessing": dataset.use_multiprocessing,
        "max_queue_size": max(dataset.max_queue_size, dataset.workers * batches_per_worker),
    }


def has_unread_iterator_before(length: int, steps: int | None) -> bool:
    """Returns whether `evaluate` creates a spare iterator first: Keras 2 does for a full pass."""
    return not KERAS_3 and steps in (None, length)


def has_unread_iterator_after(length: int, steps: int | None) -> bool:
    """Returns whether `evaluate` creates one last: Keras 3 does after a pass of known length."""
    return bool(KERAS_3) and 0 < length <= (steps or length)

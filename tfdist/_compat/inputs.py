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
    """Returns the arguments for a new `PyDataset` that has the worker settings of `dataset`.

    Its queue holds at least `batches_per_worker` batches for each worker. In Keras 2 these are
    arguments of `fit`, so the result is empty.
    """
    if not KERAS_3:
        return {}
    return {
        "workers": dataset.workers,
        "use_multiprocessing": dataset.use_multiprocessing,
        "max_queue_size": max(dataset.max_queue_size, dataset.workers * batches_per_worker),
    }


def has_unread_iterator_before(length: int, steps: int | None) -> bool:
    """Returns whether `evaluate` creates an unused iterator before the one that it reads.

    Keras 2 does so for a full pass over the data.
    """
    return not KERAS_3 and steps in (None, length)


def has_unread_iterator_after(length: int, steps: int | None) -> bool:
    """Returns whether `evaluate` creates an unused iterator after the one that it reads.

    Keras 3 does so after a full pass over data of known length.
    """
    return bool(KERAS_3) and 0 < length <= (steps or length)

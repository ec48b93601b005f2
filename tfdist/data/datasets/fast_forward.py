"""Fast-forwards the data of a `fit` over the epochs that a resumed run, or a joining worker, has
missed.
"""

import itertools
import logging
from collections.abc import Callable

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import KERAS_3
from tfdist.cluster.notice import notice
from tfdist.data.datasets.chain import sources
from tfdist.data.datasets.dataset import distribute_dataset, RankDataset
from tfdist.data.datasets.elastic_input import for_elastic_steps
from tfdist.data.datasets.iteration_count import advance_nested_shuffles, shuffles_of
from tfdist.data.datasets.resources import original_of

_log = logging.getLogger(__name__)
_ORDERING = ("Shuffle", "Repeat", "Cache", "Take")


def fast_forward(data: object, call: Call, epoch: int, iterators: int) -> None:
    """Repeats what Keras did to the training and validation data before `epoch`; in its order,
    since they may share a shuffle.

    `iterators` is the number that it had created over the training `data`. An epoch reads only the
    first that it creates.
    """
    if not isinstance(data, RankDataset):
        return
    given = call.arguments
    validation = validation_data(data, call)
    if interleaves(data, validation, call):
        # The training iterator is older than some validations; see `ShuffleState`.
        validation = None
    first = given.get("initial_epoch") or 0
    steps = given.get("steps_per_epoch")
    for each in range(first + data.epochs_replayed, epoch):
        data.epochs_replayed += 1
        count = (iterators - data.iterators_made) // (epoch - each)
        if count > 0:
            _replay_pass(data, steps and steps * (epoch - first))
        for _ in range(count - 1):
            iter(data)
        if validation is not None and call.model._should_eval(
            each, given.get("validation_freq", 1)
        ):
            _replay_validation(validation, given.get("validation_steps"))
    for _ in range(iterators - data.iterators_made):
        iter(data)


def validation_data(data: RankDataset, call: Call) -> RankDataset | None:
    """The validation data as Keras will distribute it, if it has shuffles to replay."""
    given = call.arguments.get("validation_data")
    if isinstance(given, tf.data.Dataset) and shuffles_of(given):
        # Without comparing ranks.
        given = distribute_dataset(given, data._strategy, data._strategy.extended.runner.inputs)
    validation = for_elastic_steps(given, data._strategy, None)
    return (
        validation
        if isinstance(validation, RankDataset) and shuffles_of(validation._dataset)
        else None
    )


def interleaves(data: RankDataset, validation: RankDataset | None, call: Call) -> bool:
    """Whether validation uses a shuffle of the training data in the middle of a pass over that."""
    is_shared = validation is not None and set(shuffles_of(validation._dataset)) & set(
        shuffles_of(data._dataset)
    )
    return bool(is_shared and call.arguments.get("steps_per_epoch"))


def _replay_validation(data: RankDataset, steps: int | None) -> None:
    """For a whole pass, Keras 2 creates an unread iterator before it, and Keras 3 after it if the
    length is known.
    """
    length = int(data.cardinality)
    if not KERAS_3 and steps in (None, length):
        iter(data)
    _replay_pass(data, steps)
    if KERAS_3 and 0 < length <= (steps or length):
        iter(data)


def _replay_pass(data: RankDataset, steps: int | None) -> None:
    dataset = data._source.undecoded
    is_first = not data.has_replayed_pass
    is_endless = tf.data.INFINITE_CARDINALITY in (int(data.cardinality), int(dataset.cardinality()))
    limit = (
        steps * (len(data._strategy.extended.worker_devices) if data.is_per_rank else 1)
        if steps and steps > 0
        else None
    )
    data.iterators_made = data.iterators_made + 1
    data.has_replayed_pass = True
    reads = must_read(dataset, is_first=is_first) and bool(limit or not is_endless)
    if reads and is_first and data._strategy.is_chief:
        notice(
            _log,
            "Rereading earlier data to restore its order: it is shuffled before `cache`, "
            "`repeat` or `concatenate`.",
        )
    replay_pass(dataset, iter, limit, reads=reads)


def must_read(dataset: tf.data.Dataset, *, is_first: bool) -> bool:
    """Whether only reading a pass changes the order as that pass did.

    ```
    shuffle -> cache                    keeps the order of the first pass, so that one is read
    shuffle -> repeat, concatenate      reshuffles within a pass, so each is read
    ```
    """
    kinds = ("RepeatDataset", "ConcatenateDataset", *(("CacheDataset",) if is_first else ()))
    return any(
        shuffles_of(each._inputs()[-1])
        for each in sources(dataset)
        if type(each).__name__.endswith(kinds)
    )


def replay_pass(
    dataset: tf.data.Dataset,
    iterate: Callable[[tf.data.Dataset], tf.data.Iterator],
    limit: int | None = None,
    *,
    reads: bool,
) -> None:
    """Changes the order as reading up to `limit` elements does."""
    with tf.device("CPU:0"):
        if not reads:
            iterate(dataset)
            advance_nested_shuffles(dataset)
            return
        for _ in itertools.islice(iterate(dataset if limit else _without_decoding(dataset)), limit):
            pass


def _without_decoding(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """A pipeline up to the last transformation that decides the order or the end of a pass."""
    last = dataset
    while len(last._inputs()) == 1 and not any(
        kind in type(original_of(last)).__name__ for kind in _ORDERING
    ):
        (last,) = last._inputs()
    return last.with_options(dataset.options())

"""Restores the order of the data for a resumed run or a joining worker.

A shuffle's order in an epoch depends on how many iterators were created over it before. So to get
the order of epoch 5, this module creates the iterators that Keras would have created in the epochs
before. It reads them only where reading also changes the order.
"""

import itertools
import logging
from collections.abc import Callable

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.inputs import has_unread_iterator_after, has_unread_iterator_before
from tfdist.cluster.notice import notice
from tfdist.data.analysis.chain import sources
from tfdist.data.analysis.resources import original_of
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.elastic.choice import for_elastic_steps
from tfdist.data.randomness.iteration_count import advance_nested_shuffles, shuffles_of
from tfdist.data.randomness.unseeded import distributed_passes, draws_by_pass

_log = logging.getLogger(__name__)
_ORDERING = ("Shuffle", "Repeat", "Cache", "Take")


def fast_forward(data: object, call: Call, epoch: int, iterators: int) -> None:
    """Replays Keras's passes over the training and validation data in the epochs before `epoch`.

    Training and validation passes are replayed in Keras's order, since the two datasets may share a
    shuffle. `iterators` is the number of iterators that Keras had created over the training `data`
    by then. Keras may create several iterators in one epoch, but reads only the first.
    """
    if not isinstance(data, RankDataset):
        return
    arguments = call.arguments
    validation = validation_data(data, call)
    if interleaves(data, validation, call):
        # Validations ran while a training iterator was open; `ShuffleState` replays that case.
        validation = None
    first_epoch = arguments.get("initial_epoch") or 0
    steps = arguments.get("steps_per_epoch")
    for past_epoch in range(first_epoch + data.epochs_replayed, epoch):
        data.epochs_replayed += 1
        count = (iterators - data.iterators_made) // (epoch - past_epoch)
        if count > 0:
            _replay_pass(data, steps and steps * (epoch - first_epoch))
        for _ in range(count - 1):
            iter(data)
        frequency = arguments.get("validation_freq", 1)
        if validation is not None and call.model._should_eval(past_epoch, frequency):
            _replay_validation(validation, arguments.get("validation_steps"))
    for _ in range(iterators - data.iterators_made):
        iter(data)


def validation_data(data: RankDataset, call: Call) -> RankDataset | None:
    """Returns the validation data as Keras will distribute it.

    Returns None if there is nothing to replay: no shuffle or random numbers that vary by pass.
    """
    dataset = call.arguments.get("validation_data")
    if isinstance(dataset, tf.data.Dataset) and _varies_by_pass(dataset):
        # Distribute it directly, without comparing ranks.
        dataset = data._strategy.extended._experimental_distribute_dataset(dataset, None)
    validation = for_elastic_steps(dataset, data._strategy, None)
    if isinstance(validation, RankDataset) and _varies_by_pass(validation._source.undecoded):
        return validation
    return None


def _varies_by_pass(dataset: tf.data.Dataset) -> bool:
    return bool(shuffles_of(dataset)) or any(map(draws_by_pass, sources(dataset)))


def interleaves(data: RankDataset, validation: RankDataset | None, call: Call) -> bool:
    """Returns whether validation advances a shuffle in the middle of a training pass.

    That happens if both datasets share the shuffle, and `steps_per_epoch` is set.
    """
    if validation is None:
        return False
    shared_shuffles = set(shuffles_of(validation._source.undecoded)) & set(
        shuffles_of(data._source.undecoded)
    )
    return bool(shared_shuffles and call.arguments.get("steps_per_epoch"))


def _replay_validation(data: RankDataset, steps: int | None) -> None:
    """Replays one validation, including the iterators that Keras creates and never reads."""
    length = int(data.cardinality)
    if has_unread_iterator_before(length, steps):
        iter(data)
    _replay_pass(data, steps)
    if has_unread_iterator_after(length, steps):
        iter(data)


def _replay_pass(data: RankDataset, steps: int | None) -> None:
    dataset = data._source.undecoded
    is_first = not data.has_replayed_pass
    is_endless = tf.data.INFINITE_CARDINALITY in (int(data.cardinality), int(dataset.cardinality()))
    limit = None
    if steps and steps > 0:
        limit = steps
        if data.is_per_rank:
            limit = steps * len(data._strategy.extended.worker_devices)

    data.iterators_made += 1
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
    """Returns whether replaying a pass requires reading it, and not only creating its iterator.

    ```
    shuffle -> cache                    keeps the order of the first pass, so that one is read
    shuffle -> repeat, concatenate      reshuffles within a pass, so each is read
    ```
    """
    return any(map(shuffles_of, lazy_inputs(dataset, is_first=is_first)))


def lazy_inputs(dataset: tf.data.Dataset, *, is_first: bool) -> list[tf.data.Dataset]:
    """Returns the inputs whose shuffles advance only when a pass is read; see `must_read`."""
    kinds: tuple[str, ...] = ("RepeatDataset", "ConcatenateDataset")
    if is_first:
        kinds += ("CacheDataset",)
    return [
        source._inputs()[-1] for source in sources(dataset) if type(source).__name__.endswith(kinds)
    ]


def replay_pass(
    dataset: tf.data.Dataset,
    iterate: Callable[[tf.data.Dataset], tf.data.Iterator],
    limit: int | None = None,
    *,
    reads: bool,
) -> None:
    """Leaves a dataset's shuffles in the state that one pass over the dataset would leave.

    If `reads` is true, it reads and discards `limit` elements, or all if `limit` is None. If
    `reads` is false, it only creates the iterators of the pass: one over the dataset, and one for
    each shuffle whose input is shuffled too. `must_read` tells whether reading is necessary.
    """
    with tf.device("CPU:0"), distributed_passes():
        if not reads:
            iterate(dataset)
            advance_nested_shuffles(dataset)
            return
        for _ in itertools.islice(iterate(dataset if limit else _without_decoding(dataset)), limit):
            pass


def _without_decoding(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Cuts a pipeline after the last transformation that decides the order or end of a pass."""
    last = dataset
    while len(last._inputs()) == 1 and not draws_by_pass(last):
        if any(kind in type(original_of(last)).__name__ for kind in _ORDERING):
            break
        (last,) = last._inputs()
    return last.with_options(dataset.options())

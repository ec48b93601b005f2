"""Makes sure that a `fit` that resumes within a pass over its data reads it in the same order.

Otherwise the resumed `fit` would skip other batches than those that it has trained on.
"""

from __future__ import annotations

import base64
import functools
from collections.abc import Iterator

import numpy as np
import tensorflow as tf
from tensorflow.python.eager import context

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.calls import Call
from tfdist.callbacks._parts.run_identity import declared_batch_size, seeds_advice
from tfdist.comm.process_group import group_of
from tfdist.data.analysis.chain import calls_python, sources, static_batch_size
from tfdist.data.checks.summary import are_close, numbers_of_samples
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.datasets.fast_forward import lazy_inputs
from tfdist.data.datasets.iterator import RankIterator
from tfdist.data.datasets.per_rank import is_per_rank
from tfdist.data.python.torch_loaders import has_any_order, has_custom_order, has_unsaved_generator
from tfdist.data.randomness.iteration_count import (
    reshuffles_of,
    shuffled_inputs_of_shuffles,
    shuffles_of,
    times_shuffled,
)
from tfdist.data.randomness.unseeded import draws_by_pass
from tfdist.data.route import Kind
from tfdist.data.routing import kind_of_input
from tfdist.data.split.dataset import SplitDataset
from tfdist.errors import CheckpointError
from tfdist.integration.fit.loop import skip_to
from tfdist.state.checkpoint_file import About
from tfdist.state.checkpoint_reader import from_chief
from tfdist.state.checkpoint_writer import all_gather_json
from tfdist.state.position import TrainingPosition
from tfdist.state.random_states import random_state, set_random_state
from tfdist.step.runner import runner_of

_COMPARED_SAMPLES = 32
_ROUNDING = 1e-4
_OTHER_START = "`initial_epoch` has changed"
ALLOW = "To continue although some samples are repeated and others missed, pass allow_changes=True."


class InputOrder:
    """What decides the order of the training data, besides its samples.

    With per-rank data, creating it is a collective.
    """

    def __init__(self, call: Call, directory: str) -> None:
        self._call = call
        self._directory = directory
        self._x: tf.data.Dataset = call.arguments.get("x")
        self._kind = kind_of_input(self._x)
        self._iterator: object = None
        self._generators: np.ndarray | None = None  # when the pass began
        self._per_rank = self._gather_per_rank()
        self._initial_epoch = int(call.arguments.get("initial_epoch") or 0)
        self._earlier_iterators = self._count_earlier_iterators()

    def before_step(self) -> None:
        """Records the global random generators' state when a pass over Python input begins."""
        iterator = self._call.epochs.iterator
        if iterator is not self._iterator and self._is_python:
            self._iterator = iterator
            self._generators = random_state()
            if isinstance(iterator, RankIterator):
                iterator.keeps_last_shard = True

    def describe(self, position: TrainingPosition, *, is_reshuffled: bool) -> About:
        """Returns what a checkpoint stores about the order of the data.

        `is_reshuffled` means that a callback or validation has also iterated the training data. A
        restart then uses an earlier checkpoint.
        """
        order = {**self._fixed, "generators": None, "last_batch": None, "per_rank": self._per_rank}
        order["is_repeatable"] = self._is_repeatable(position.epoch)
        order["is_reshuffled"] = is_reshuffled
        order["initial_epoch"] = self._initial_epoch
        order["earlier_iterators"] = self._earlier_iterators
        if position.read and self._generators is not None:
            order["generators"] = base64.b64encode(self._generators.tobytes()).decode()
            order["last_batch"] = self._last_batch()
        return {"input_shares": self._shares, "order": order}

    @property
    def batch_size(self) -> int | None:
        """The batch size that `fit` or its dataset declares."""
        return declared_batch_size({**self._fixed, "per_rank": self._per_rank})

    @property
    def may_not_repeat(self) -> bool:
        """Whether a restart may need the checkpoint from the start of the epoch."""
        depends_on_ranks = self._shares is not None or bool(self._per_rank)
        return depends_on_ranks or not self._is_repeatable(self._call.arguments["epochs"])

    def why_not_repeatable(self, about: About) -> str:
        """Returns why this job cannot repeat the order of the pass that a checkpoint is from.

        Returns "" if it can, given the same seeds. `check_seeds` compares the seeds.

        This is a collective: every rank must call it.
        """
        if not about["place"]["read"]:
            return ""
        if about.get("input_shares") != self._shares:
            return "`shard_input` or its number of ranks has changed"
        is_older = "input_seed" not in about and (self._shares is not None or self._draws_by_pass)
        if is_older or (about["format"] < 6 and self._has_groups_of_readers):
            return "the version of tfdist that wrote it read this input in another order"
        order = about.get("order", self._fixed)
        per_rank = order.get("per_rank", self._per_rank)
        has_other_ranks = bool(self._per_rank) and about["ranks"] != len(self._per_rank)
        if has_other_ranks or _column(per_rank, "devices") != _column(self._per_rank, "devices"):
            return "the data is per rank, and the ranks or their devices have changed"
        has_other_sizes = _column(per_rank, "batch_size") != _column(self._per_rank, "batch_size")
        if has_other_sizes or order["batch_size"] != self._fixed["batch_size"]:
            return "the batch size has changed"
        if order.get("is_reshuffled"):
            return "a callback or validation has also iterated the training data"
        if not (order.get("is_repeatable", True) and self._is_repeatable(about["place"]["epoch"])):
            if self._kind is Kind.LOADER:
                return (
                    "the DataLoader has `in_order=False`, or shuffles with a generator of its own"
                )
            return "the data is shuffled before `tfdist.distribute()`, or without that call"
        return self._why_begins_otherwise(order)

    def _why_begins_otherwise(self, order: About) -> str:
        """Returns why this `fit` counts its passes from another start than a checkpoint's did.

        This is a collective: every rank must call it.
        """
        has_other_start = order.get("initial_epoch", self._initial_epoch) != self._initial_epoch
        is_reshuffled_by_keras = self._kind is Kind.PY_DATASET or (
            self._kind is Kind.ARRAYS and self._call.arguments.get("shuffle")
        )
        if has_other_start and is_reshuffled_by_keras and keras_behavior().reads_from_initial_epoch:
            return _OTHER_START
        saved = order.get("earlier_iterators")
        if not saved:
            return ""
        # Per-rank datasets differ in length, and a script may look at its data on one rank only.
        group = group_of(self._call.model.distribute_strategy)
        return from_chief(
            group, lambda: self._why_shuffled_otherwise(saved, has_other_start=has_other_start)
        )

    def _why_shuffled_otherwise(
        self, earlier_iterators: list[int], *, has_other_start: bool
    ) -> str:
        """Returns why a dataset's shuffles give another order than they did for a checkpoint."""
        if self._kind is not Kind.DATASET or not self._is_epoch_one_pass:
            return ""
        if earlier_iterators != self._earlier_iterators:
            return (
                "before this `fit`, the shuffled dataset was iterated more or less often than in "
                "the first run, as by `next(iter(dataset))` or another `fit`"
            )
        # A count of iterators restores a plain shuffle. Other pipelines need their passes
        # replayed, and that begins at `initial_epoch`.
        inputs = shuffled_inputs_of_shuffles(self._x) + lazy_inputs(self._x, is_first=True)
        needs_replay = any(map(reshuffles_of, inputs))
        return _OTHER_START if has_other_start and needs_replay else ""

    @property
    def _is_epoch_one_pass(self) -> bool:
        """Whether going back to the start of an epoch also goes back to a dataset's start."""
        steps = self._call.arguments.get("steps_per_epoch")
        return not steps or steps == int(self._x.cardinality())

    def _count_earlier_iterators(self) -> list[int]:
        """Returns how often each shuffle of the training data was iterated before this `fit`."""
        if self._kind is not Kind.DATASET:
            return []
        own = self._call.epochs.iterators_made()
        return sorted(times_shuffled(shuffle) - own for shuffle in reshuffles_of(self._x))

    def check_seeds(self, about: About, *, is_over: bool) -> None:
        """Raises `CheckpointError` if a checkpoint's pass was shuffled with other seeds."""
        if not about["place"]["read"]:
            return
        order = about.get("order", self._fixed)
        per_rank = self._per_rank if is_over else order.get("per_rank", self._per_rank)
        differs_on_a_rank = _column(per_rank, "seeds") != _column(self._per_rank, "seeds")
        if differs_on_a_rank or order["seeds"] != self._fixed["seeds"]:
            raise self._other_order(about, "the seeds of `shuffle` differ")

    def skip(self, position: TrainingPosition, about: About, *, checks: bool) -> bool:
        """Skips the batches that were read before `position`.

        Returns True if the input has drawn from the global random generators while it was skipped,
        and must continue from their new state. Otherwise it returns False.

        This is a collective: every rank must call it.
        """
        order = about.get("order", {})
        if not (position.read and order.get("generators") and self._is_python):
            skip_to(position)
            return False

        before = random_state()
        self.before_step()
        self._generators = np.frombuffer(base64.b64decode(order["generators"]), np.float64)
        set_random_state(self._generators)
        self.skip_batches(position, about, checks=checks)
        has_drawn = not np.array_equal(random_state(), self._generators, equal_nan=True)
        # A generator must go on from its own draws. An indexed source has its order already.
        if has_drawn and self._kind in (Kind.GENERATOR, Kind.DATASET):
            return True
        set_random_state(before)
        return False

    def skip_batches(self, position: TrainingPosition, about: About, *, checks: bool) -> None:
        """Skips batches as `skip` does, but does not restore the random generators first."""
        self.before_step()
        if (
            checks
            and position.read
            and about.get("order", {}).get("last_batch")
            and isinstance(self._iterator, RankIterator)
            and not about.get("replay")
        ):
            skip_to(position._replace(read=position.read - 1))
            next(self._iterator, None)
            group = group_of(self._call.model.distribute_strategy)
            from_chief(group, functools.partial(self._check_last_batch, about))
        else:
            skip_to(position)

    def _check_last_batch(self, about: About) -> None:
        saved = about["order"]["last_batch"]
        tolerance = _ROUNDING * max(map(abs, saved))
        if not are_close(saved, self._last_batch() or (), tolerance):
            raise self._other_order(about, "the last batch that it had read is another one now")

    def _other_order(self, about: About, difference: str) -> CheckpointError:
        return CheckpointError(
            "The checkpoint is from within a pass over the data, which this run reads in another "
            f"order. {seeds_advice(self._directory, about)} {ALLOW}",
            directory=self._directory,
            difference=difference,
        )

    def _last_batch(self) -> list[float] | None:
        """Returns a number for each of the first samples of the batch that was read last.

        Labels are preferred, since augmentation may draw other numbers after a restart.
        """
        shard = getattr(self._iterator, "last_shard", None)
        has_targets = isinstance(shard, tuple) and len(shard) > 1
        parts = [part for part in _tensors(shard[1] if has_targets else ()) if part.shape.rank <= 2]  # type: ignore[index]
        if self._kind in (Kind.GENERATOR, Kind.DATASET):
            parts = parts or list(_tensors(shard))
        numbers = [numbers_of_samples(part[:_COMPARED_SAMPLES].numpy()) for part in parts[:1]]
        return numbers[0].tolist() if numbers else None

    @functools.cached_property
    def _is_python(self) -> bool:
        """Whether Python code, which may draw from the global generators, decides the order."""
        if self._shares is not None or is_per_rank(self._x):
            return False  # ranks draw from seeds of their own
        if self._kind is Kind.DATASET:
            return calls_python(self._x)
        if self._kind is Kind.LOADER:
            return self._is_common_loader and has_custom_order(self._x)
        return self._kind in (Kind.GENERATOR, Kind.PY_DATASET)

    @property
    def _is_common_loader(self) -> bool:
        """Whether the input is a `DataLoader`, other than a federated client's."""
        return bool(self._call.epochs.torch_input.is_loader)

    @functools.cached_property
    def _fixed(self) -> About:
        is_dataset = self._kind is Kind.DATASET and not is_per_rank(self._x)
        seeds = _seeds_of(self._x) if is_dataset else []
        size = static_batch_size(self._x) if is_dataset else self._call.arguments.get("batch_size")
        return {"batch_size": size and int(size), "seeds": seeds}

    def _gather_per_rank(self) -> list[About]:
        """Returns what decides the order of each rank's own data; empty if there is none."""
        data = self._call.epochs.distributed_dataset
        runner = runner_of(self._call.model.distribute_strategy)
        # A single replica reads such a dataset like any other, so only `x` shows its policy.
        is_own = isinstance(data, RankDataset) and (data.is_per_rank or is_per_rank(self._x))
        # Federated clients repeat their round if the ranks have changed.
        if not is_own or runner.sync.has_client_data:
            return []
        dataset = self._x if self._kind is Kind.DATASET else data._source.undecoded
        own = {
            "devices": runner.group.world.num_local,
            "batch_size": static_batch_size(dataset),
            "seeds": _seeds_of(dataset),
        }
        if runner.group.size == 1:
            return [own]
        return all_gather_json(runner.group, own, "compare the order of per-rank data")

    def _is_repeatable(self, epoch: int) -> bool:
        """Returns whether a restart with the same seeds gets the order of an epoch's pass."""
        arguments = self._call.arguments
        # TensorFlow takes such seeds from the system.
        if any([0, 0] in order["seeds"] for order in (self._fixed, *self._per_rank)):
            return False
        if self._is_common_loader:
            if has_any_order(self._x) and self._shares is None:  # `shard_input` keeps the order
                return False
            # A seed repeats such a generator's first pass; the last batch shows if there is one.
            may_be_first = epoch == arguments.get("initial_epoch") or arguments.get(
                "steps_per_epoch"
            )
            return bool(may_be_first) or not has_unsaved_generator(self._x)
        if isinstance(self._call.epochs.distributed_dataset, RankDataset):
            return True
        # Keras alone reads the data, so earlier passes are not counted.
        if self._kind is Kind.ARRAYS:
            return not arguments.get("shuffle") or context.global_seed() is not None
        if self._kind is not Kind.DATASET or not reshuffles_of(self._x):
            return True
        is_endless = int(self._x.cardinality()) == tf.data.INFINITE_CARDINALITY
        return is_endless or epoch == arguments.get("initial_epoch")

    @property
    def _shares(self) -> list[int] | None:
        """The number of devices of each rank, if the data's order depends on it; else None."""
        data = self._call.epochs.distributed_dataset
        return list(data._source.world.topology.devices) if isinstance(data, SplitDataset) else None

    @property
    def _has_groups_of_readers(self) -> bool:
        """Whether each input file is read by several ranks, but not by all.

        Checkpoints before format 6 assume another assignment of such files to ranks.
        """
        data = self._call.epochs.distributed_dataset
        if not isinstance(data, SplitDataset):
            return False
        return 1 < data._source.share.readers_per_file < data._source.world.size

    @property
    def _draws_by_pass(self) -> bool:
        data = self._call.epochs.distributed_dataset
        return isinstance(data, RankDataset) and any(map(draws_by_pass, sources(data._dataset)))


def _seeds_of(dataset: tf.data.Dataset) -> list[list[int]]:
    return sorted([int(shuffle._seed), int(shuffle._seed2)] for shuffle in shuffles_of(dataset))


def _column(per_rank: list[About], name: str) -> list[object]:
    return [order[name] for order in per_rank]


def _tensors(value: object) -> Iterator[tf.Tensor]:
    for part in tf.nest.flatten(value):
        if isinstance(part, tf.Tensor) and part.shape.rank:
            yield part

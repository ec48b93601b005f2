"""The rule of `sync_batch_norm="auto"`.

Large, well-mixed shards keep their own statistics, which saves two all-reduces for each layer.
Any others use the global batch, or are refused where the step cannot be synchronized.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import Call, current_call, steps_per_execution
from tfdist._compat.keras_version import keras, KERAS_3
from tfdist.attached import Field, Record
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.tensors import host_variable
from tfdist.data.batches import is_batched, static_count
from tfdist.data.datasets.per_rank import has_per_rank_data
from tfdist.errors import UnsupportedStepError
from tfdist.step.batch_division import of_replicas
from tfdist.step.batch_norm import mixing
from tfdist.step.batch_norm.short_batches import short_batches, ShortBatches
from tfdist.step.global_batch.batch_sizes import array_length, nominal_size
from tfdist.step.options import StepOptions

MIN_SAMPLES = 32
"""The fewest samples that keep their own statistics, as in Goyal et al. 2017."""


class _ModelInfo(Record):
    """What the training of a model has shown."""

    needs_global_batch = Field[bool](False)
    """Whether an earlier batch had small or unlike shards, which its traces must allow for."""
    has_local_trace = Field[bool](False)
    """Whether a training step was traced with each replica's own statistics."""


class _CallInfo(Record):
    """What is known of the batches of a Keras method."""

    size = Field[int | None]()
    """Its batch size when it began; `BatchSizeRamp` may change it later."""
    may_keep_statistics = Field[bool](False)
    """Whether the rule lets its full batches use each replica's statistics, if they are alike."""
    short_batches = Field[ShortBatches]()
    """Which of its batches may be too small for that."""


def batch_norm_layers(model: keras.Model) -> list[keras.layers.Layer]:
    """Returns the layers that compute statistics of the batch in training."""
    return [
        layer
        for layer in model._flatten_layers()
        if isinstance(layer, keras.layers.BatchNormalization) and layer.trainable
    ]


def _unsynchronized(model: keras.Model) -> list[str]:
    return [layer.name for layer in batch_norm_layers(model) if not layer.synchronized]


def small_shards_error(layers: Sequence[str], samples: int, cause: str) -> UnsupportedStepError:
    """Returns the error for a job that cannot synchronize; `cause` names what splits the batch."""
    return UnsupportedStepError(
        f"Batch normalization would see fewer than {MIN_SAMPLES} samples at a time, which costs "
        f"accuracy, and {cause} cannot synchronize it. Use larger batches, freeze these layers or "
        "use GroupNormalization. To accept it, give the strategy sync_batch_norm=False.",
        samples=samples,
        layers=layers[:5],
    )


def _unlike_shards_error(layers: Sequence[str], samples: int, cause: str) -> UnsupportedStepError:
    return UnsupportedStepError(
        "Batch normalization would see unlike parts of the first batch, as when classes are "
        f"grouped, which costs accuracy, and {cause} cannot synchronize it. Shuffle the samples, "
        "freeze these layers or use GroupNormalization. To accept it, give the strategy "
        "sync_batch_norm=False.",
        samples=samples,
        layers=layers[:5],
    )


class BatchNormChoice:
    """Applies the rule to the steps of one strategy. All ranks come to the same answer.

    Attributes:
        in_short_step: Whether the step that runs has a short batch. It synchronizes batch
            normalization, in the mode of the other steps.
    """

    def __init__(self, group: ProcessGroup, options: StepOptions) -> None:
        self._group = group
        self._options = options
        self._is_auto = options.sync_batch_norm == "auto" and options.loss_reduction == "auto"
        self.in_short_step = False
        self._summaries: list[np.ndarray] = []
        self._watched: Call | None = None
        self._can_synchronize = True
        self._is_watching: tf.Variable | None = None

    def applies_to(self, model: keras.Model) -> bool:
        """Returns whether the rule decides for a model."""
        return self._is_auto and not self._options.pipelined and bool(_unsynchronized(model))

    def synchronizes(self, call: Call | None) -> bool:
        """Returns whether batch normalization uses the global batch in the steps of `call`.

        `call` is a Keras method, or None for steps that the script runs itself.
        """
        if call is None or not self._is_auto or self._options.pipelined:
            return self._options.sync_batch_norm is True
        # The script composes each such batch, as a GAN does of real and generated samples.
        if call.method == "train_on_batch":
            return True
        # A worker that joins would not know what the first batch has shown.
        if self._group.global_world.is_elastic:
            return True
        if call.method == "fit" and _ModelInfo(call.model).needs_global_batch:
            return True
        size = global_size(call)
        if size is not None and size < self._min_batch_size:
            return True
        if not self._may_watch(call):
            return size is None
        # `judge` sees the first batch before the step is traced, and `is_short` sees the others.
        if KERAS_3 and steps_per_execution(call.model) == 1:
            return False
        # This step reads its batches itself, so one trace must be right for all of them.
        return size is None or self._short_batches(call) is not ShortBatches.NONE

    @property
    def synchronizes_data_parallel(self) -> bool:
        """Whether batch normalization uses the global batch in a hand-written step.

        As for `train_on_batch`, the script composes each batch, so one says nothing of the next.
        """
        return self._options.sync_batch_norm is not False

    @property
    def _min_batch_size(self) -> int:
        return MIN_SAMPLES * self._group.global_world.num_replicas

    def _short_batches(self, call: Call) -> ShortBatches:
        """Returns the batches that are to be synchronized if they are short."""
        # Residuals are numbered by the all-reduces of a step, so a short one would get its own.
        if self._group.compresses:
            return ShortBatches.NONE
        info = _CallInfo(call)
        if not _CallInfo.short_batches.is_set(call):
            info.short_batches = short_batches(call, self._min_batch_size)
        return info.short_batches

    def record_trace(self, call: Call, *, synchronizes: bool) -> None:
        """Notes how a training step is traced."""
        if self.applies_to(call.model):
            _ModelInfo(call.model).has_local_trace |= not synchronizes

    def is_short(self, batch: object) -> bool:
        """Returns whether any replica's shard of a batch is too small for statistics of its own.

        For a batch that may be short, this is a collective: every rank must call it.
        """
        call = current_call()
        if call is None or call.epochs is None or not _CallInfo(call).may_keep_statistics:
            return False
        if _ModelInfo(call.model).needs_global_batch:  # as all its steps do
            return False
        short = self._short_batches(call)
        if short is ShortBatches.NONE or not tf.executing_eagerly():
            return False
        if short is ShortBatches.LAST and not call.epochs.is_last_step():
            return False
        counts = (static_count(shard) or 0 for shard in of_replicas(batch, self._group))
        num_small = sum(0 < count < MIN_SAMPLES for count in counts)
        return bool(self._group.barrier(lambda: "look for a short batch", num_small))

    def allows_for_short_batches(self, call: Call | None) -> bool:
        """Returns whether the steps of `call` that synchronize do so only for short batches."""
        return _CallInfo.short_batches.get(call, ShortBatches.NONE) is not ShortBatches.NONE

    @contextlib.contextmanager
    def short_step(self) -> Iterator[None]:
        """Sets `in_short_step`, for a step function that is used for no other batches."""
        self.in_short_step = True
        try:
            yield
        finally:
            self.in_short_step = False

    def before_single_batch(self, call: Call) -> None:
        """Keeps Keras 2's `train_on_batch` from sharing an unsynchronized trace with `fit`."""
        info = _ModelInfo(call.model)
        if not KERAS_3 and not info.needs_global_batch and self.applies_to(call.model):
            info.needs_global_batch = True
            call.model.train_function = None

    def check_local_steps(self, call: Call, *, is_sharded: bool) -> None:
        """Refuses small shards in the local steps of a sync policy.

        Args:
            call: The `fit` that is about to train.
            is_sharded: Whether ranks share a batch; otherwise only this rank's devices do.
        """
        world = self._group.global_world
        replicas = world.num_replicas if is_sharded else world.num_local
        size = global_size(call)
        if replicas > 1 and size is not None and size < MIN_SAMPLES * replicas:
            if self.applies_to(call.model):
                raise small_shards_error(
                    _unsynchronized(call.model), size // replicas, "a sync policy"
                )

    def watch(self, call: Call, *, can_synchronize: bool) -> None:
        """Arranges for `judge` to examine the first batch of a `fit`.

        That is skipped if the steps synchronize batch normalization anyway.
        """
        self._can_synchronize = can_synchronize
        is_settled = can_synchronize and self.synchronizes(call)
        self._watched = call if self._may_watch(call) and not is_settled else None
        _CallInfo(call).may_keep_statistics = can_synchronize and self._watched is call
        self._summaries = []
        if self._is_watching is not None:
            self._is_watching.assign(self._watched is not None)

    def _may_watch(self, call: Call) -> bool:
        group = self._group
        # A worker that joins an elastic job has missed the first batch.
        is_distributed = group.global_world.has_other_replicas and not group.is_joining
        return call.method == "fit" and is_distributed and self.applies_to(call.model)

    @property
    def awaits_batch(self) -> bool:
        """Whether `observe` has yet to see the first batch of the running `fit`."""
        return self._watched is not None and self._watched is current_call()

    def observe(self, shards: Sequence[object]) -> None:
        """Sees the shards of each batch that is read.

        For the first batch of a `fit` in eager code, this is a collective: every rank must call it.
        """
        if tf.executing_eagerly():
            if self.awaits_batch:
                self._summaries = list(map(_summary, shards))
                self.judge(may_switch=True)
        elif (call := current_call()) and self._may_watch(call):
            self._observe_in_graph(shards)

    def _observe_in_graph(self, shards: Sequence[object]) -> None:
        if self._is_watching is None:
            # Not a variable of the strategy, which checkpoints and broadcasts would include.
            self._is_watching = host_variable(self._watched is not None, tf.bool)
        is_watching = self._is_watching

        def record(*arrays: np.ndarray) -> None:
            self._summaries.append(mixing.summarize(arrays))

        def record_all() -> None:
            for shard in shards:
                tf.numpy_function(record, _arrays(shard), [])
            is_watching.assign(False)

        with tf.device("CPU:0"):
            tf.cond(is_watching, record_all, lambda: None)

    def judge(self, *, may_switch: bool = False) -> None:
        """Checks whether the shards of the first batch are large enough and alike.

        It does so once after `watch`, and that call is a collective: every rank must make it. Other
        calls do nothing.

        Args:
            may_switch: Whether no step has run on that batch yet.

        Raises:
            UnsupportedStepError: If the batch needs synchronized statistics, and cannot get them.
        """
        call = self._watched
        if call is None:
            return
        self._watched = None
        most = max(self._group.global_world.topology.devices)
        summaries = self._gathered(self._summaries, most)
        # Not the smallest shard, since a rank may have no data of its own.
        samples = int(mixing.sample_counts(summaries).max())
        is_small = 0 < samples < MIN_SAMPLES
        if not is_small and not mixing.are_unlike(summaries):
            return
        if not self._can_synchronize:
            error = small_shards_error if is_small else _unlike_shards_error
            raise error(_unsynchronized(call.model), samples, "a sync policy")
        info = _ModelInfo(call.model)
        if may_switch and not info.has_local_trace:
            info.needs_global_batch = True
            return
        problem = "are small" if is_small else "have unlike samples, as when classes are grouped"
        raise UnsupportedStepError(
            f"The shards of the first batch {problem}, so batch normalization on each replica "
            "would cost accuracy. Give the strategy sync_batch_norm=True to use the global batch, "
            "or sync_batch_norm=False to keep each replica's statistics.",
            samples=samples,
            layers=_unsynchronized(call.model)[:5],
        )

    def check_microbatches(
        self, layers: Sequence[str], microbatches: Sequence[object], count: int
    ) -> None:
        """Refuses unlike microbatches. This is a collective: every rank must call it.

        Args:
            layers: The names of the layers that would normalize them.
            microbatches: This rank's; empty if another rank passes the same ones.
            count: How many microbatches each pipeline has.
        """
        summaries = self._gathered(list(map(_summary, microbatches)), count)
        if mixing.are_unlike(summaries):
            samples = int(mixing.sample_counts(summaries).max())
            raise _unlike_shards_error(layers, samples, "a pipeline")

    def _gathered(self, summaries: Sequence[np.ndarray], most: int) -> np.ndarray:
        """Returns the summaries of all ranks, each of which has at most `most`."""
        slots = np.stack([mixing.summarize([])] * most)
        slots[: len(summaries)] = np.reshape(summaries, (-1, *slots.shape[1:]))
        if self._group.global_world.size == 1:
            return slots
        gathered = self._group.all_gather_stacked(slots, "compare the shards of the first batch")
        return np.concatenate(gathered)


def global_size(call: Call) -> int | None:
    """Returns the global size of a full batch, if the arguments of a Keras method show it."""
    info = _CallInfo(call)
    if not _CallInfo.size.is_set(call):
        if call.method.endswith("_on_batch"):
            info.size = array_length(call.arguments.get("x"))
        else:
            info.size = None if has_per_rank_data(call) else nominal_size(call)
    return info.size


def _summary(shard: object) -> np.ndarray:
    return mixing.summarize(list(map(np.asarray, _arrays(shard))))


def _arrays(shard: object) -> list[tf.Tensor]:
    """Returns the dense labels and inputs of a shard; labels first, since few arrays are kept."""
    inputs, labels = (*shard, None)[:2] if isinstance(shard, tuple) else (shard, None)
    parts = tf.nest.flatten((labels, inputs))
    return [part for part in parts if isinstance(part, tf.Tensor) and is_batched(part)]

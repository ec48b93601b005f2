"""The rule of `sync_batch_norm="auto"`.

Large, well-mixed shards keep their own statistics, which saves two all-reduces for each layer.
Any others use the global batch, or are refused where the step cannot be synchronized.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import Call, current_call, steps_per_execution
from tfdist._compat.keras_version import keras, KERAS_3
from tfdist.attached import Field, Record
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.tensors import host_variable
from tfdist.data.batches import is_batched
from tfdist.data.datasets.per_rank import has_per_rank_data
from tfdist.errors import UnsupportedStepError
from tfdist.step.batch_norm import mixing
from tfdist.step.global_batch.batch_sizes import nominal_size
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
    """A Keras method's batch size when it began; `BatchSizeRamp` may change it later."""

    size = Field[int | None]()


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


class BatchNormChoice:
    """Applies the rule to the steps of one strategy. All ranks come to the same answer."""

    def __init__(self, group: ProcessGroup, options: StepOptions) -> None:
        self._group = group
        self._options = options
        self._is_auto = options.sync_batch_norm == "auto" and options.loss_reduction == "auto"
        self._traced_sizes: dict[int, bool] = {}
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
        if call.method == "fit" and _ModelInfo(call.model).needs_global_batch:
            return True
        size = global_size(call)
        if size is not None:
            return self._is_small(size)
        # Otherwise `judge` decides, if it sees the first batch before the step is traced.
        is_read_eagerly = KERAS_3 and steps_per_execution(call.model) == 1
        return not (is_read_eagerly and self._may_watch(call))

    def synchronizes_batch(self, sizes: Sequence[int] | None) -> bool:
        """Returns whether batch normalization uses the global batch in a hand-written step.

        `sizes` are the static batch sizes of the step's arguments, if they are known.
        """
        if self._options.sync_batch_norm != "auto":
            return self._options.sync_batch_norm is True
        return not sizes or self._is_small(sizes[0])

    def _is_small(self, batch_size: int) -> bool:
        return batch_size < MIN_SAMPLES * self._group.global_world.num_replicas

    def record_trace(self, call: Call, *, synchronizes: bool) -> None:
        """Notes how a training step is traced."""
        if not self.applies_to(call.model):
            return
        _ModelInfo(call.model).has_local_trace |= not synchronizes
        if call.method == "fit" and (size := global_size(call)) is not None:
            self._traced_sizes[size] = self._is_small(size)

    def has_changed(self) -> bool:
        """Returns whether a new number of replicas changes the answer for a traced step."""
        before = self._traced_sizes
        self._traced_sizes = {size: self._is_small(size) for size in before}
        return before != self._traced_sizes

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
        self._summaries = []
        if self._is_watching is not None:
            self._is_watching.assign(self._watched is not None)

    def _may_watch(self, call: Call) -> bool:
        world = self._group.global_world
        # The ranks of an elastic job do not start together.
        is_distributed = world.has_other_replicas and not world.is_elastic
        return call.method == "fit" and is_distributed and self.applies_to(call.model)

    def observe(self, shards: Sequence[object]) -> None:
        """Sees the shards of each batch that is read.

        For the first batch of a `fit` in eager code, this is a collective: every rank must call it.
        """
        if tf.executing_eagerly():
            if self._watched is not None and self._watched is current_call():
                self._summaries = [
                    mixing.summarize(list(map(np.asarray, _arrays(one)))) for one in shards
                ]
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
        summaries = self._gathered_summaries()
        # Not the smallest shard, since a rank may have no data of its own.
        samples = int(mixing.sample_counts(summaries).max())
        is_small = 0 < samples < MIN_SAMPLES
        if not is_small and not mixing.are_unlike(summaries):
            return
        if not self._can_synchronize:
            if is_small:
                raise small_shards_error(_unsynchronized(call.model), samples, "a sync policy")
            raise UnsupportedStepError(
                "The shards of the first batch have unlike samples, as when classes are grouped, "
                "so batch normalization on each replica would cost accuracy, and a sync policy "
                "cannot synchronize it. Shuffle the samples, freeze these layers or use "
                "GroupNormalization. To accept it, give the strategy sync_batch_norm=False.",
                samples=samples,
                layers=_unsynchronized(call.model)[:5],
            )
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

    def _gathered_summaries(self) -> np.ndarray:
        world = self._group.global_world
        slots = np.stack([mixing.summarize([])] * max(world.topology.devices))
        slots[: len(self._summaries)] = np.reshape(self._summaries, (-1, *slots.shape[1:]))
        if world.size == 1:
            return slots
        gathered = self._group.all_gather_stacked(slots, "compare the shards of the first batch")
        return np.concatenate(gathered)


def global_size(call: Call) -> int | None:
    """Returns the global size of a full batch, if the arguments of a Keras method show it."""
    info = _CallInfo(call)
    if not _CallInfo.size.is_set(call):
        if call.method.endswith("_on_batch"):
            info.size = _length(call.arguments.get("x"))
        else:
            info.size = None if has_per_rank_data(call) else nominal_size(call)
    return info.size


def _length(batch: object) -> int | None:
    shapes = (getattr(part, "shape", ()) for part in tf.nest.flatten(batch))
    return next((shape[0] for shape in map(tf.TensorShape, shapes) if shape.rank), None)


def _arrays(shard: object) -> list[tf.Tensor]:
    """Returns the dense labels and inputs of a shard; labels first, since few arrays are kept."""
    inputs, labels = (*shard, None)[:2] if isinstance(shard, tuple) else (shard, None)
    parts = tf.nest.flatten((labels, inputs))
    return [part for part in parts if isinstance(part, tf.Tensor) and is_batched(part)]

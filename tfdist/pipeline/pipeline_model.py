"""A Keras model whose layers run on several devices, several minibatches at a time."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import tensorflow as tf

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.calls import current_call, passes_whole_batch
from tfdist._compat.keras_version import keras
from tfdist._compat.models.graph import inputs_of, outputs_like
from tfdist._compat.models.metrics import build_metrics
from tfdist._compat.optimizers.applying import build
from tfdist._compat.variables import hide_batch_size
from tfdist.arguments import check_known, check_number
from tfdist.cluster.devices import default_devices, stage_devices
from tfdist.cluster.notice import notice
from tfdist.comm.process_group import group_of
from tfdist.compatibility import check_compatible, Feature, Features
from tfdist.data.batches import count_samples, take_shard
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.integration.fit import jit_compile
from tfdist.integration.fit.model_methods import patch_model_methods
from tfdist.integration.optimizers.loss_scale import is_keras_loss_scale
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.pipeline.async_runner import AsyncRunner
from tfdist.pipeline.balance import cuts_nested_models, stage_starts
from tfdist.pipeline.draining import begin_steps, discard, drain
from tfdist.pipeline.evaluation import find_sums, may_split_sums, scale_eager_sums, scale_sums
from tfdist.pipeline.feeding import BatchReader
from tfdist.pipeline.independence import (
    check_batch_norm,
    check_mixing,
    refuse_split_batches,
    why_batches_stay_whole,
)
from tfdist.pipeline.layers.copying import copy_weights
from tfdist.pipeline.layers.graph import output_names
from tfdist.pipeline.layers.subclassed import as_functional
from tfdist.pipeline.microbatch_runner import MicrobatchRunner, PLANS
from tfdist.pipeline.placement import place_stages
from tfdist.pipeline.preprocessing import add_preprocessing
from tfdist.pipeline.stage_factors import shard_by_layer
from tfdist.pipeline.stage_ranks import StageRanks
from tfdist.pipeline.stages import Batch, Stages
from tfdist.step.batch_norm.choice import global_size
from tfdist.step.features import optimizer_features
from tfdist.step.model_partition import is_tied
from tfdist.step.replicas import as_stage, in_replica
from tfdist.step.runner import runner_of
from tfdist.step.weights import stage_weights_of
from tfdist.xla.compiler import Jit

_log = logging.getLogger(__name__)
SCHEDULES = ("spectrain", "stale", "stash", *PLANS)


class _DefaultSchedule(str):
    """A schedule that the caller did not choose, which must not replace that of a checkpoint."""

    __slots__ = ()


_DEFAULT_SCHEDULE = _DefaultSchedule("gpipe")


@keras.saving.register_keras_serializable(package="tfdist")
class PipelineModel(keras.Model):
    """A model split into stages, one per device, with minibatches streaming through them.

    ```
    "gpipe"      the micro-batches of one batch forward, then backward, then one update;
                 gives the plain model's weights
    "1f1b"       the same, with early backward passes to store fewer activations;
                 the loss sees one micro-batch at a time
    others       a forward pass of a new minibatch and a backward pass of an old one in turns;
                 each stage updates W after each batch, while later ones are in flight:
    "stale"      all passes with the current W
    "stash"      the backward pass with the W of its forward pass; N - k copies on stage k of N
    "spectrain"  all passes with W - s * eta * v, what W will be when the minibatch ends
                 s: updates until then    v: momentum
    ```

    An epoch begins with empty stages and ends when the last minibatch has left them: none is lost
    or trained on twice. Metrics are computed as minibatches reach the last stage. Use
    `compile(steps_per_execution=)` above 1: stages then begin the next minibatch while others
    finish the current one.

    Under a `HierarchicalStrategy(pipelined=True)` each process has a pipeline over its devices,
    trains on its shard of each batch, and gradients are all-reduced stage by stage. With
    `pipelined=4` each pipeline spans 4 ranks, each with one stage per device. During an epoch a
    rank holds only the weights of its stages; between epochs all ranks have all weights.

    Args:
        model: A Sequential model with an Input, a Functional one such as a KerasHub task, or a
            subclassed one that defines `pipeline_stages()` and `pipeline_inputs()`. It is not
            modified until `unpipelined`.
        devices: Names such as "CPU:1", a number of this process's devices, or None for all of them.
            With None and a `balance` list, only as many devices are used as the list has stages.
        schedule: One of the schedules above. Defaults to `"gpipe"`. The asynchronous ones keep the
            stages busier, and can lose accuracy.
        microbatches: The number of micro-batches per batch, for "gpipe" and "1f1b", 1 or more.
            Defaults to the number of stages.
        balance: What is balanced: "time", measured here, "parameters", or a list of the number of
            layers of each stage. Nested models are cut too, unless the list adds up to the
            top-level layers. Defaults to `"time"`.
        recompute: Whether activations are recomputed in the backward pass, which saves their
            memory. Defaults to `False`.
        async_microbatches: The micro-batches of a batch for the asynchronous schedules, which
            ignore `microbatches`. A stage updates once for each batch. With as many micro-batches
            as stages, weights are at most one update old. Defaults to 1.
        preprocess: Whether a KerasHub task's preprocessor is applied to the data. Defaults to
            `True`.

    Raises:
        ValueError: If the model cannot be cut, there are more stages than layers, or an argument is
            not known; in `fit`, if the optimizer does not support the schedule.

    Example:
        >>> layers = [keras.layers.Dense(4, activation="relu") for _ in range(4)]
        >>> sequential = keras.Sequential([keras.Input((4,)), *layers])
        >>> model = PipelineModel(sequential, devices=1, balance="parameters")
        >>> model.compile(keras.optimizers.SGD(0.1, momentum=0.9), "mse", steps_per_execution=2)
        >>> history = model.fit(np.ones((8, 4)), np.ones((8, 4)), batch_size=2, verbose=0)
        >>> plain = model.unpipelined()

    Reference:
        Huang et al. 2018 (GPipe), arXiv 1811.06965. Harlap et al. 2018 (PipeDream), arXiv
        1806.03377. Chen, Yang and Cheng 2018 (SpecTrain), arXiv 1809.02839, equation 4. Here s is
        counted for the schedule that runs, and equals the paper's.
    """

    def __init__(
        self,
        model: keras.Model,
        devices: Sequence[str] | int | None = None,
        schedule: str = _DEFAULT_SCHEDULE,
        microbatches: int | None = None,
        balance: str | Sequence[int] = "time",
        recompute: bool = False,
        *,
        async_microbatches: int = 1,
        preprocess: bool = True,
        **kwargs: object,
    ) -> None:
        super().__init__(**kwargs)
        _check_schedule(schedule, microbatches, async_microbatches)
        patch_model_methods()
        strategy = tf.distribute.get_strategy()
        _check_supported(model, strategy)

        is_default = schedule is _DEFAULT_SCHEDULE
        self.schedule = str(schedule) if is_default else schedule
        self.preprocess = preprocess
        self.recompute = recompute
        group = group_of(strategy)
        self.has_strategy = tf.distribute.has_strategy()
        placement = stage_devices(
            devices,
            strategy.devices if getattr(strategy, "pipelined", False) else default_devices(),
        )
        updater = runner_of(strategy).updater
        # None if each process has whole pipelines.
        owners = updater if isinstance(updater, StageRanks) else None
        if owners is not None:
            placement = placement * len(owners.pipelines[0])
        elif devices is None and isinstance(balance, list | tuple) and balance:
            placement = placement[: len(balance)]
        if len(placement) == 1 and group.rank == 0:
            hint = ""
            if group.size > 1:
                hint = " HierarchicalStrategy(pipelined=2) places stages on separate processes."
            notice(
                _log,
                "A pipeline needs two devices: with %s alone, PipelineModel trains as the plain "
                "model does.%s",
                placement[0],
                hint,
            )

        self.microbatches = microbatches or len(placement)
        self.async_microbatches = async_microbatches
        has_only_microbatches = (microbatches or 1) > 1 and async_microbatches == 1
        if schedule not in PLANS and has_only_microbatches and group.rank == 0:
            _log.warning(
                "schedule=%r ignores microbatches=%d: use `async_microbatches` to split batches.",
                schedule,
                microbatches,
            )

        splits = (self.microbatches if schedule in PLANS else async_microbatches) > 1
        source = as_functional(model)
        may_tie = schedule in PLANS
        inline = cuts_nested_models(source, balance)
        # Raised when a batch is split, so that such a model can still be loaded.
        batch_dependence = why_batches_stay_whole(source) if splits or group.size > 1 else ""

        # Rank 0 decides the cut: measured times differ, and other ranks that measured would slow it
        # down.
        measures = balance != "time" or group.rank == 0
        starts = stage_starts(
            source,
            len(placement),
            balance if measures else "parameters",
            may_tie,
            owners is not None,
        )
        encoded_starts = group.broadcast_bytes(json.dumps(starts).encode())
        starts = json.loads(runner_of(strategy).recovery.share(encoded_starts))

        self.model, parts, sizes = place_stages(
            source, starts, placement, owners, inline=inline, may_tie=may_tie
        )
        self.output_names = output_names(self.model)
        if (
            parts.output_masks
            and schedule != "gpipe"
            and (splits or (schedule not in PLANS and owners is not None))
        ):
            message = (
                "A masked loss is divided by the unmasked positions of the whole batch: use "
                'schedule="gpipe", which counts them.'
            )
            raise UnsupportedError(
                message,
                masked_output=parts.outputs.index(min(parts.output_masks)),
                schedule=schedule,
            )

        if preprocess:
            add_preprocessing(self, model)
        # Keras would count the weights and losses of what it finds in attributes twice.
        self._hidden = SimpleNamespace(
            plain=model, source=source, devices=placement, cut=parts, owners=owners, sizes=sizes
        )
        self._hidden.runner = self._hidden.iterator = None
        self._hidden.sharded_call = None
        self._hidden.eager_sums = None
        self._hidden.sums_by_signature = {}
        self._hidden.batch_dependence = batch_dependence
        self._hidden.is_checked = False
        self._hidden.is_default = is_default
        self._hidden.reader = BatchReader(owners)
        self._hidden.trained = set(map(id, model.trainable_weights))
        self._extra_losses: list[tf.Tensor] | None = None
        self.built = True

    def call(self, inputs: object, training: bool | None = None) -> object:
        if self._hidden.batch_dependence and in_replica():
            refuse_split_batches(self.distribute_strategy, self._hidden.batch_dependence)
        flat_inputs = inputs_of(self.model, inputs)
        scales_sums = may_split_sums(self, flat_inputs)
        self._hidden.eager_sums = None
        self._hidden.sharded_call = None
        is_traced = all(map(tf.is_symbolic_tensor, flat_inputs))
        if scales_sums and is_traced:
            # With a static batch size, a sum divided by the shard's size would look like one
            # divided by a constant, so hide the size.
            flat_inputs = [hide_batch_size(tensor) for tensor in flat_inputs]
        elif scales_sums and tf.executing_eagerly():
            self._hidden.eager_sums = find_sums(self, flat_inputs, training)

        flat_outputs = self._call_stages(flat_inputs, training)
        if scales_sums and is_traced:
            self._hidden.sharded_call = (flat_inputs, flat_outputs)
        return outputs_like(self.model, flat_outputs)

    def _call_stages(self, inputs: Sequence[tf.Tensor], training: bool | None) -> list[tf.Tensor]:
        tensors = dict(zip(self._hidden.cut.inputs, inputs, strict=True))
        for part, device in zip(self._hidden.cut.parts, self._hidden.devices, strict=True):
            with tf.device(device), as_stage():
                outputs = part.model([tensors[i] for i in part.inputs], training=training)
            tensors.update(zip(part.outputs, outputs, strict=True))
        return [tensors[i] for i in self._hidden.cut.outputs]

    @property
    def losses(self) -> list[tf.Tensor]:
        if self._extra_losses is not None:
            return self._extra_losses
        if self._hidden.sharded_call is not None:
            return scale_sums(super().losses, *self._hidden.sharded_call)
        if self._hidden.eager_sums is not None:
            return scale_eager_sums(self, super().losses, self._hidden.eager_sums)
        return super().losses

    def tfdist_features(self) -> Features:
        """Returns this model's features for the table in `tfdist.compatibility`."""
        is_over_ranks = self._hidden.owners is not None
        is_asynchronous = self.schedule not in PLANS
        return {
            Feature.PIPELINE: self.schedule,
            Feature.PIPELINE_OVER_RANKS: is_over_ranks,
            Feature.ASYNC_PIPELINE: is_asynchronous and self.schedule,
            Feature.WEIGHT_PREDICTION: self.schedule == "spectrain" and self.schedule,
            Feature.TIED_OVER_RANKS: is_over_ranks and any(map(is_tied, self.trainable_variables)),
        }

    @property
    def has_default_schedule(self) -> bool:
        """Whether the script has neither passed nor assigned a schedule."""
        return self._hidden.is_default and self.schedule == _DEFAULT_SCHEDULE

    @property
    def minibatches_under_way(self) -> int:
        """The number of minibatches in flight; 0 outside of an epoch."""
        return 0 if self._hidden.runner is None else int(self._hidden.runner.minibatches_under_way)

    @property
    def waiting_weight_bytes(self) -> int:
        """The size of the weights stashed for backward passes; 0 except with "stash"."""
        return 0 if self._hidden.runner is None else int(self._hidden.runner.waiting_weight_bytes)

    def compile(
        self,
        optimizer: str | keras.optimizers.Optimizer = "rmsprop",
        *args: object,
        **kwargs: object,
    ) -> None:
        if set(map(id, self._hidden.plain.trainable_weights)) != self._hidden.trained:
            raise UnsupportedError(
                "A pipeline trains a copy of its model: after freezing or unfreezing layers of "
                "the original, create a new one with PipelineModel(model.unpipelined()).",
                changed_model=self._hidden.plain.name,
            )
        jit = cast(Jit, kwargs.pop("jit_compile", keras_behavior().default_jit_compile))
        # Keras would compile the whole step, for one device.
        super().compile(optimizer, *args, **kwargs, jit_compile=False)
        self._compile_config.config["jit_compile"] = jit
        if self._hidden.owners is not None and Feature.KFAC in optimizer_features(self.optimizer):
            shard_by_layer(self.model)
        if keras_behavior().checks_jit_support:
            jit = jit_compile.resolve_jit(self.model, jit)
        self._hidden.runner = None
        # Even with `jit_compile=True`, a stage that XLA cannot compile runs uncompiled.
        self._hidden.jit = "auto" if jit else False

    def compile_from_config(self, config: dict[str, object]) -> None:
        self.compile(**keras.saving.deserialize_keras_object(config))
        build(self.optimizer, list(self.model.trainable_variables))

    def unpipelined(self) -> keras.Model:
        """Returns the original model, with the current weights."""
        copy_weights(self.model, self._hidden.source)
        return self._hidden.plain

    def get_config(self) -> dict[str, object]:
        return {
            "name": self.name,
            "model": keras.saving.serialize_keras_object(self._hidden.plain),
            # The devices of other ranks, and their parts of the model, would not fit elsewhere.
            "devices": self._hidden.devices if self._hidden.owners is None else None,
            "balance": self._hidden.sizes if self._hidden.owners is None else "parameters",
            "schedule": self.schedule,
            "microbatches": self.microbatches,
            "async_microbatches": self.async_microbatches,
            "recompute": self.recompute,
            "preprocess": self.preprocess,
        }

    @classmethod
    def from_config(
        cls, config: dict[str, Any], custom_objects: dict[str, object] | None = None
    ) -> PipelineModel:
        plain = keras.saving.deserialize_keras_object(
            config["model"], custom_objects=custom_objects
        )
        # Keras would build a Sequential model later.
        if not plain.built and isinstance(plain, keras.Sequential):
            plain.build(config["model"]["build_config"]["input_shape"])

        arguments = {name: value for name, value in config.items() if name != "model"}
        arguments.pop("is_default_schedule", None)  # stored by 1.2.0 to 1.4.0
        if config["schedule"] not in PLANS:
            # `microbatches` is saved even if it was never passed, and an asynchronous schedule
            # would warn about it.
            del arguments["microbatches"]
        model = cls(plain, **arguments)
        model.microbatches = config["microbatches"] or model.microbatches
        return model

    def make_test_function(self, force: bool = False) -> object:
        # Eager layers may have changed since the last `evaluate`.
        self._hidden.sums_by_signature.clear()
        return super().make_test_function(force)

    def make_train_function(
        self, force: bool = False
    ) -> Callable[[Iterator[object]], dict[str, tf.Tensor]]:
        self._hidden.is_checked = False  # each `fit` may have another batch size
        if getattr(self, "train_function", None) is not None and not force:
            return self.train_function
        if self.minibatches_under_way == 0:
            self._hidden.runner = None  # a callback wants the step to be traced again
        self.train_function: Callable[[Iterator[object]], dict[str, tf.Tensor]] = (
            self._train_on_next
        )
        return self.train_function

    def _train_on_next(self, iterator: Iterator[object]) -> dict[str, tf.Tensor]:
        had_own_data = self._hidden.reader.has_own_data
        batches, is_last = self._hidden.reader.read(iterator, self.distribute_strategy)
        # The traced step shards its batches, or does not.
        if had_own_data != self._hidden.reader.has_own_data:
            self._hidden.runner = None
        if not self._hidden.is_checked:
            self._check_splitting(batches[0])
            self._hidden.is_checked = True
        runner = self._get_runner(batches[0])
        begin_steps(self, iterator)
        runner.train(batches)
        if is_last:
            self.tfdist_end_epoch()
        return self.get_metrics_result()

    # The sync policy calls these.
    tfdist_drain = drain
    tfdist_discard = discard

    def tfdist_end_epoch(self) -> None:
        """Drains the pipeline, and gathers all weights on all ranks.

        This is a collective: every rank must call it. `fit` does so however an epoch ends.
        """
        drain(self)
        self._hidden.iterator = None
        if self._hidden.owners is not None:
            self._hidden.owners.end_epoch()

    def _get_runner(self, batch: Batch) -> MicrobatchRunner | AsyncRunner:
        if self._hidden.runner is None:
            check_compatible(
                runner_of(self.distribute_strategy).features,
                self.tfdist_features(),
                optimizer_features(self.optimizer),
            )
            if is_keras_loss_scale(self.optimizer):
                LossScaleOptimizer.take_over(self.optimizer)
            with self.distribute_strategy.scope():
                build(self.optimizer, list(self.model.trainable_variables))
            level = tf.get_logger().level
            # TensorFlow warns that a strategy is slow outside of a `tf.function`. This runs only
            # once, so silence the warning.
            tf.get_logger().setLevel(logging.ERROR)
            try:
                weights = stage_weights_of(runner_of(self.distribute_strategy).weights)
                with weights.in_stages(self, False):
                    self.distribute_strategy.run(self._create_runner, args=(batch,))
            finally:
                tf.get_logger().setLevel(level)
        return self._hidden.runner

    @property
    def _num_microbatches(self) -> int:
        return self.microbatches if self.schedule in PLANS else self.async_microbatches

    def tfdist_check_mixing(self, read: Callable[[], Sequence[object]]) -> None:
        """Calls `check_mixing`. An elastic job does so itself, before workers can join."""
        check_mixing(self, self._num_microbatches, read)

    def _shard_to_examine(self, batch: Batch) -> list[Batch]:
        """Returns this pipeline's shard of a batch, unless another rank passes the same samples."""
        batch = tf.nest.map_structure(  # `train_on_batch` passes the script's arrays
            lambda part: tf.convert_to_tensor(part) if isinstance(part, np.ndarray) else part, batch
        )
        owners = self._hidden.owners
        if owners is None:
            is_copy = passes_whole_batch(current_call()) and group_of(self.distribute_strategy).rank
            return [] if is_copy else [batch]
        if owners.group_rank:
            return []
        if self._hidden.reader.has_own_data:
            return [batch]
        return [take_shard(batch, owners.pipeline, len(owners.pipelines))]

    def _check_splitting(self, batch: Batch) -> None:
        """Refuses what would train differently on the parts into which a batch is split."""
        strategy = self.distribute_strategy
        runner = runner_of(strategy)
        microbatches = self._num_microbatches
        pipelines = int(strategy.num_replicas_in_sync)
        if microbatches == pipelines == 1:
            return
        if self._hidden.batch_dependence:
            refuse_split_batches(strategy, self._hidden.batch_dependence)
        if runner.options.sync_batch_norm != "auto" or runner.options.loss_reduction != "auto":
            return
        if self._hidden.owners is not None:  # the ranks of one pipeline share its samples
            pipelines = len(self._hidden.owners.pipelines)
        call = current_call()
        size = None if call is None or runner.sync.has_client_data else global_size(call)
        if size is None:
            size = int(count_samples(batch[0]))
            if self._hidden.owners is None or self._hidden.reader.has_own_data:
                pipelines = 1  # the batch is this pipeline's alone
        if pipelines * microbatches > 1:
            check_batch_norm(self.model, size // (pipelines * microbatches))
        runner.group.run_setup(
            lambda: self.tfdist_check_mixing(lambda: self._shard_to_examine(batch)), None
        )

    def _create_runner(self, batch: Batch) -> None:
        # Keras reads them before the first minibatch reaches the last stage.
        build_metrics(self, batch)
        with runner_of(self.distribute_strategy).context.tracing_stages():
            stages = Stages(self)
        if self.schedule in PLANS:
            self._hidden.runner = MicrobatchRunner(stages, self.microbatches, self.schedule)
        else:
            self._hidden.runner = AsyncRunner(
                stages, self.optimizer, self.async_microbatches, self.schedule
            )


def _check_schedule(schedule: str, microbatches: int | None, async_microbatches: int) -> None:
    check_known("schedule", schedule, SCHEDULES)
    if microbatches is not None and microbatches < 1:
        raise InvalidArgumentError("`microbatches` must be 1 or more.", microbatches=microbatches)
    check_number(
        "async_microbatches",
        async_microbatches,
        lambda n: isinstance(n, int) and n >= 1,
        "an integer of 1 or more",
    )
    if schedule in PLANS and async_microbatches > 1:
        message = (
            '`async_microbatches` needs an asynchronous schedule, such as schedule="spectrain"; a '
            "synchronous one takes `microbatches`."
        )
        raise InvalidArgumentError(
            message, schedule=schedule, async_microbatches=async_microbatches
        )


def _check_supported(model: keras.Model, strategy: tf.distribute.Strategy) -> None:
    replicas = strategy.num_replicas_in_sync // getattr(strategy, "size", 1)
    if replicas > 1:
        message = (
            "A process holds one pipeline, not several replicas: use "
            "tfdist.HierarchicalStrategy(pipelined=True)."
        )
        raise UnsupportedError(message, strategy=type(strategy).__name__, local_replicas=replicas)
    is_custom = (
        type(model).train_step is not keras.Model.train_step
        or type(model).compute_loss is not keras.Model.compute_loss
    )
    check_compatible(
        {Feature.PIPELINE: True, Feature.CUSTOM_STEP: is_custom and type(model).__name__}
    )

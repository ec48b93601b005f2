"""The stages of a model, one pass at a time."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, TypeVar

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import may_merge_slices
from tfdist._compat.models.graph import attach_mask, inputs_of, outputs_like
from tfdist._compat.optimizers.capabilities import accumulates
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.updates import loss_scale, rescale
from tfdist._compat.variables import first_copy, hide_batch_size, unwrap, variable_path
from tfdist.cluster.notice import notice
from tfdist.compatibility import Feature
from tfdist.data.batches import count_samples, empty_like, take_shard
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.pipeline.compiled_stage import CompiledStage
from tfdist.pipeline.cut import Cut
from tfdist.pipeline.independence import refuse_split_batches
from tfdist.pipeline.layers.tracing import spec_of
from tfdist.pipeline.layers.training import loss_of, update_metrics
from tfdist.pipeline.links import Backward, Minibatch, Neighbors
from tfdist.pipeline.schedule import FORWARD, Slot
from tfdist.pipeline.stage_factors import StageFactors
from tfdist.pipeline.stage_ranks import StageRanks
from tfdist.pipeline.stage_update import update_stage
from tfdist.step.factor_sums import Factors, LayerCalls
from tfdist.step.runner import runner_of
from tfdist.step.weights import stage_weights_of
from tfdist.xla.compiler import Jit, run_compiled

Batch = tuple[object, object, object]
_Result = TypeVar("_Result")
_log = logging.getLogger(__name__)


class Stages:
    """The stages of a compiled `PipelineModel`, whose passes are traced into a `tf.function`.

    Under a strategy, either each rank has all stages and a shard of each minibatch, and its
    optimizer all-reduces the gradients; or each rank of a pipeline has some stages, which work on
    the pipeline's shard.

    Attributes:
        own: The stages of this process.
        neighbors: The adjacent ranks of a pipeline over ranks.
        factors: None without K-FAC.
    """

    def __init__(self, model: keras.Model) -> None:
        self._model = model
        self._strategy = model.distribute_strategy
        self._replicas = int(self._strategy.num_replicas_in_sync)
        self._runner = runner_of(self._strategy)
        self._cut: Cut = model._hidden.cut
        self._owners: StageRanks | None = model._hidden.owners
        self.own = range(len(self)) if self._owners is None else self._owners.stages(len(self))
        self.neighbors: Any = None
        if self._owners is not None:
            self.neighbors = Neighbors(self._runner.group, self._owners, self._cut, self.own)
        self.variables = {k: list(self._cut.parts[k].model.trainable_variables) for k in self.own}

        factors = None
        for optimizer in nested(model.optimizer):
            if hasattr(optimizer, "sees_layers"):
                factors = optimizer._microbatch_factors()
                break
        self._compiled = {
            k: self._compile(k, model._hidden.devices[k], model._hidden.jit, factors)
            for k in self.own
        }
        self._check_captures()
        seen = {layer for stage in self._compiled.values() for layer in stage.calls}
        is_asynchronous = model.tfdist_features()[Feature.ASYNC_PIPELINE]
        updates = len(self) if is_asynchronous else 1
        self.factors: StageFactors | None = None
        if factors is not None:
            self.factors = StageFactors(factors, self._runner, self.variables, seen, updates)
        self._like: object = None
        self.weights = stage_weights_of(self._runner.weights)
        self._has_own_data: bool = model._hidden.reader.has_own_data
        # Per-rank or client data may leave a micro-batch empty, which makes the statistics and
        # gradients of the stages in `_masked` NaN.
        may_be_empty = self._has_own_data or self._runner.sync.has_client_data
        # A batch with fewer samples than ranks may also leave a micro-batch empty. Synchronous
        # schedules use `unless_empty`.
        if is_asynchronous and self._owners is None and self._replicas > 1:
            may_be_empty = True
        if model.schedule == "gpipe":  # it takes batches of any size
            may_be_empty = True
        self._masked = {
            k
            for k, part in enumerate(self._cut.parts)
            if may_be_empty and _normalizations(part.model)
        }
        # K-FAC and accumulation make gradients dense in the plain model too.
        if not (may_merge_slices(model) or factors is not None or accumulates(model.optimizer)):
            self._check_lookups()

    def check_losses(self, microbatches: int) -> None:
        """Refuses this process's layers whose losses may change because batches are split."""
        layers = sorted(
            {name for stage in self._compiled.values() for name in stage.inexact_layers}
        )
        # Validation splits a batch among all ranks, even those of one pipeline.
        if layers and (microbatches > 1 or self._replicas > 1):
            refuse_split_batches(
                self._strategy,
                f"the losses of {layers} may be neither means nor sums over the samples. Pass each "
                "scalar mean or sum to its own `add_loss` call, or compute the term in the "
                'compiled loss with schedule="gpipe"',
            )

    def _check_captures(self) -> None:
        """Refuses layers that read weights of the original model, which is not trained."""
        trained = set(map(id, self._model.model.trainable_variables))
        for variable in self._model._hidden.source.trainable_variables:
            # A copy shares a sublayer that its config holds unserialized, and trains it.
            if id(variable) in trained:
                continue
            # `handle` would gather a sharded variable.
            handle = getattr(first_copy(unwrap(variable)), "_handle", None)
            if any(id(handle) in stage.captured_ids for stage in self._compiled.values()):
                raise UnsupportedError(
                    "A pipeline trains a copy of the model, but a function in it reads a weight "
                    "of the original. Replace the function by a layer that keeps the weight's "
                    "owner in an attribute, and serializes it in `get_config`.",
                    weight=variable_path(variable),
                )

    def _log_fallback(self, reason: str) -> None:
        """Logs that a stage runs without XLA, also if it is not on rank 0."""
        owners = self._owners
        if owners is not None and owners.pipeline == 0 and owners.group_rank > 0:
            notice(_log, "A stage of the pipeline is not compiled: %s.", reason)
        self._runner.context.log_fallback(reason)

    def _check_lookups(self) -> None:
        """Refuses lookup tables whose gradient slices plain Keras would clip or square one by one.

        A pipeline adds the slices first, so it would train differently from the plain model.

        In a pipeline over ranks this is a collective, since stages may share a table.
        """
        variables = self._model.model.trainable_variables
        indices = {id(variable): index for index, variable in enumerate(variables)}
        # For each variable, the stages that give it a dense gradient, and a sparse one.
        counts = np.zeros((len(variables), 2), np.int32)
        for k, stage in self._compiled.items():
            for variable, is_sparse in zip(self.variables[k], stage.is_sparse, strict=True):
                if is_sparse is not None and id(variable) in indices:
                    counts[indices[id(variable)], int(is_sparse)] += 1
        if self._owners is not None:
            counts = self._owners.along.all_gather_stacked(counts).sum(0)
        tables = [
            variable_path(variable)
            for variable, (dense, sparse) in zip(variables, counts, strict=True)
            if sparse and not dense
        ]
        if tables:
            refuse_split_batches(
                self._strategy,
                f"it adds the gradients of a repeated index of {tables}, which this optimizer "
                "clips or squares one by one in the plain model",
            )

    def _compile(self, stage: int, device: str, jit: Jit, factors: Factors | None) -> CompiledStage:
        # Weight sharding compiles the passes itself, once it has added its gathers.
        if Feature.WEIGHT_SHARDING in self._runner.features:
            jit = False

        def fall_back(reason: str) -> None:
            # The backward function holds unused copies of forward operations, which XLA refuses.
            nonlocal jit
            jit = False
            self._log_fallback(reason)

        def run(stage_pass: Callable[[], list[tf.Tensor]]) -> list[tf.Tensor]:
            if jit:
                return run_compiled(stage_pass, [device], jit, fall_back)
            return stage_pass()

        return CompiledStage(self._cut, stage, device, self._model.recompute, run, factors)

    def __len__(self) -> int:
        return len(self._cut.parts)

    def order(self, plan: Callable[[int, int], Sequence[Slot]], minibatches: int) -> list[Slot]:
        """Returns this process's passes of a batch.

        A rank runs all its stages in a row, since other ranks wait for its last stage.
        """
        if self._owners is None:
            return list(plan(len(self), minibatches))
        mine = [
            slot
            for slot in plan(len(self) // len(self.own), minibatches)
            if slot.stage == self._owners.group_rank
        ]
        slots: list[Slot] = []
        for slot in mine:
            stages = self.own if slot.direction == FORWARD else self.own[::-1]
            slots.extend(slot._replace(stage=k) for k in stages)
        return slots

    def device(self, k: int) -> AbstractContextManager[None]:
        return tf.device(self._compiled[k].device)

    def read(self, k: int) -> list[tf.Tensor]:
        """Reads the current weights of stage k."""
        with self.device(k):
            return [variable.read_value() for variable in self._compiled[k].variables]

    def enter(self, batch: Batch, share: tf.Tensor, part: float | tf.Tensor = 1.0) -> Minibatch:
        """Turns a batch into the input of the first stage."""
        # Keras 3 takes the loss of a batch that is statically empty for a vector.
        targets = _map(hide_batch_size, batch[1:])
        self._like = _map(spec_of, targets)
        tensors = dict(zip(self._cut.inputs, inputs_of(self._model.model, batch[0]), strict=True))
        share, part = (tf.convert_to_tensor(value, tf.float32) for value in (share, part))
        return {
            "tensors": tensors,
            "targets": targets,
            "loss": tf.zeros([]),
            "share": share,
            "part": part,
        }

    def forward(
        self, k: int, minibatch: Minibatch, weights: Sequence[tf.Tensor]
    ) -> tuple[Minibatch, list[tf.Tensor]]:
        """Returns the minibatch after stage k, and the tensors saved for its backward pass."""
        part = self._cut.parts[k]
        tensors = minibatch["tensors"]
        before = [
            (variable, variable.read_value())
            for variable in self._compiled[k].statistics
            if k in self._masked
        ]
        inputs = [tensors[i] for i in part.inputs_and_masks]
        fraction = minibatch["share"] * minibatch["part"]
        outputs, loss, saved = self._compiled[k].forward(inputs, weights, fraction)
        for variable, value in before:
            variable.assign(
                tf.where(fraction > 0, variable.read_value(), value),
                read_value=False,
            )
        later = {i: tensors[i] for i in part.carries} | dict(
            zip(part.outputs_and_masks, outputs, strict=True)
        )
        return {**minibatch, "tensors": later, "loss": minibatch["loss"] + loss}, saved

    def loss_gradients(self, minibatch: Minibatch) -> Backward:
        """Computes the gradients of the loss after the last stage, and updates the metrics."""
        tensors = minibatch["tensors"]
        for output, mask in self._cut.output_masks.items():
            attach_mask(tensors[output], tensors[mask])
        outputs = [tensors[i] for i in self._cut.outputs]
        floats = {i: value for i, value in tensors.items() if value.dtype.is_floating}
        y, sample_weight = minibatch["targets"]
        scale = loss_scale(self._model.optimizer)
        with self._runner.context.override_share(minibatch["share"]):
            with tf.GradientTape() as tape:
                tape.watch(floats)
                loss = loss_of(self._model, outputs, y, sample_weight, minibatch["loss"])
                scaled = tf.cast(loss, tf.float32) * scale * minibatch["part"]
            update_metrics(self._model, loss, outputs, y, sample_weight)
        gradients = tape.gradient(
            scaled, floats, unconnected_gradients=tf.UnconnectedGradients.ZERO
        )
        return {
            "tensors": gradients,
            "share": minibatch["share"] * scale * minibatch["part"],
            "scale": scale,
        }

    def update_metrics_empty(self) -> None:
        """Updates the metrics with no samples, on a rank without the last stage.

        Every rank must join the all-reduce of the metrics.
        """
        targets = _map(lambda spec: hide_batch_size(empty_like(spec)), self._like)
        labels: tf.Tensor | dict[str, tf.Tensor] = targets[0]
        names = self._model.output_names
        outputs = {}
        is_by_name = isinstance(labels, dict) and labels.keys() <= set(names)
        is_by_name = is_by_name and not isinstance(outputs_like(self._model.model, names), dict)
        for output, label in zip(
            self._cut.outputs,
            itertools.cycle(map(labels.get, names) if is_by_name else tf.nest.flatten(labels)),
        ):
            # The model may leave output dimensions unknown, so take those from the label.
            lengths = dict(enumerate(() if label is None else label.shape))
            for i in (output, self._cut.output_masks.get(output, output)):
                shape = [
                    size or lengths.get(axis) for axis, size in enumerate(self._cut.specs[i].shape)
                ]
                outputs[i] = hide_batch_size(
                    empty_like(tf.TensorSpec(shape, self._cut.specs[i].dtype))
                )
        self.loss_gradients(
            {
                "tensors": outputs,
                "targets": targets,
                "loss": tf.zeros([]),
                "share": tf.zeros([]),
                "part": tf.ones([]),
            }
        )

    def loss_gradients_together(self, pieces: Sequence[Minibatch]) -> list[Backward]:
        """Computes each micro-batch's gradients of one loss over the entire batch."""
        if len(pieces) == 1:
            return [self.loss_gradients(pieces[0])]
        samples = [{"tensors": piece["tensors"], "targets": piece["targets"]} for piece in pieces]
        joined: Minibatch = tf.nest.map_structure(
            lambda *parts: None if parts[0] is None else tf.concat(parts, 0), *samples
        )
        loss = tf.add_n([tf.math.multiply_no_nan(piece["loss"], piece["part"]) for piece in pieces])
        back = self.loss_gradients({**pieces[0], **joined, "loss": loss, "part": tf.ones([])})
        sizes = {i: [tf.shape(piece["tensors"][i])[0] for piece in pieces] for i in back["tensors"]}
        divided = {
            i: tf.split(gradient, tf.stack(sizes[i]), num=len(pieces))
            for i, gradient in back["tensors"].items()
        }
        return [
            {
                **back,
                "tensors": {i: parts[m] for i, parts in divided.items()},
                "share": back["share"] * piece["part"],
            }
            for m, piece in enumerate(pieces)
        ]

    def backward(
        self, k: int, back: Backward, saved: Sequence[tf.Tensor], weights: Sequence[tf.Tensor]
    ) -> tuple[Backward, list[tf.Tensor | None], LayerCalls]:
        """Returns the previous stage's gradients, stage k's weight gradients and K-FAC's calls."""
        part = self._cut.parts[k]
        incoming = back["tensors"]
        output_gradients = [incoming[i] for i in part.outputs_and_masks if i in incoming]
        inputs, gradients, calls = self._compiled[k].backward(
            output_gradients, saved, weights, back["share"]
        )
        earlier = {i: incoming[i] for i in part.carries if i in incoming}  # an input may need none
        for i, gradient in zip(part.inputs_and_masks, inputs, strict=True):
            if gradient is not None:
                earlier[i] = earlier[i] + gradient if i in earlier else gradient
        with self.device(k):
            gradients = rescale(self._model.optimizer, gradients, back["scale"])
            if k in self._masked:
                gradients = [
                    None if g is None else tf.where(back["share"] > 0, g, tf.zeros([], g.dtype))
                    for g in gradients
                ]
        return {**back, "tensors": earlier}, gradients, calls

    def apply(
        self,
        stages: Sequence[int],
        gradients: list[tf.Tensor | None],
        before: Callable[[], None] = lambda: None,
    ) -> None:
        """Updates some stages, given the gradients of their variables in order.

        `before` sets the optimizer's counters.
        """
        variables = [variable for k in stages for variable in self.variables[k]]
        totals = dict[int, tf.Tensor]()
        if not variables:
            return
        for variable, gradient in zip(
            variables, rescale(self._model.optimizer, gradients), strict=True
        ):
            if gradient is not None:  # a tied weight has one from each of its stages
                if id(variable) in totals:
                    totals[id(variable)] += gradient
                else:
                    totals[id(variable)] = gradient

        before()
        pairs = list(
            {id(variable): (totals.get(id(variable)), variable) for variable in variables}.values()
        )
        update_stage(
            self._model.optimizer,
            pairs,
            self._owners,
            None if len(stages) == len(self) else stages[0],
        )

    def run(self, fn: Callable[[], _Result]) -> _Result:
        """Runs a function as a step of the model's strategy, if it has one."""
        with self.weights.in_stages(self._model, self._model._hidden.jit):
            return self._strategy.run(fn) if self._model.has_strategy else fn()

    def check_batch_size(
        self, batch: Batch, microbatches: int = 1, *, name: str = "microbatches"
    ) -> None:
        """Refuses a batch that would leave a micro-batch empty."""
        samples = int(tf.nest.flatten(batch[0])[0].shape[0])
        if self._has_own_data:  # whose last batches may have any size
            return
        pipelines = 1 if self._owners is None else len(self._owners.pipelines)
        pieces = microbatches * pipelines
        if pieces > 1 and samples < pieces:
            raise InvalidArgumentError(
                f"Micro-batches must not be empty: change `{name}` or the batch size, or drop the "
                "last batch with `drop_remainder=True`.",
                batch_size=samples,
                **{name: microbatches},
                pipelines=pipelines,
            )

    def check_statistics(self, batch: Batch) -> None:
        """Refuses an empty shard that would make statistics NaN.

        This is for schedules that cannot use `unless_empty`.
        """
        if tf.nest.flatten(batch[0])[0].shape[0] or self._masked:
            return
        names = _normalizations(self._model)
        if names:
            raise InvalidArgumentError(
                "Batch normalization in an asynchronous pipeline needs a sample for each rank: "
                "drop the last batch with `drop_remainder=True`, or use `repeat()` and "
                "`steps_per_epoch`.",
                layer=names[0],
                local_batch_size=0,
            )

    def shard(self, batches: Sequence[Batch]) -> list[tuple[Batch, tf.Tensor]]:
        """Returns this pipeline's shard of each minibatch, with its share of the samples."""
        if self._owners is not None and len(self._owners.pipelines) > 1 and not self._has_own_data:
            position = self._owners.pipeline, len(self._owners.pipelines)
            shards = [shard_of(batch, *position) for batch in batches]
            if not self._runner.group.in_local_step:
                return shards
            batches = [batch for batch, _ in shards]
        # A local step has only one batch.
        if self._runner.group.in_local_step and (step := self._runner.context.step):
            step.samples = samples = count_samples(batches[0])
            self._runner.sync.record_samples(samples)
            return [(batches[0], tf.cast(samples > 0, tf.float32))]
        if (self._replicas if self._owners is None else len(self._owners.pipelines)) == 1:
            return [(batch, tf.ones([])) for batch in batches]
        mine = tf.cast(tf.stack([count_samples(batch) for batch in batches]), tf.float32)
        if self._owners is None:
            (totals,) = self._all_reduce([mine])
        else:  # a subgroup's all-reduce would overwrite the counts
            totals = tf.reduce_sum(
                tf.reshape(
                    self._owners.peers.all_gather(mine, "tfdist.stage.samples"), [-1, len(batches)]
                ),
                0,
            )
        return list(zip(batches, tf.unstack(tf.math.divide_no_nan(mine, totals)), strict=True))

    @contextmanager
    def unless_empty(self, share: tf.Tensor) -> Iterator[None]:
        """Keeps the NaN batch statistics of an empty shard out of gradients and variables."""
        variables = [variable for stage in self._compiled.values() for variable in stage.statistics]
        if (self._owners is not None and not self._has_own_data) or not variables:
            yield
            return
        before = [variable.read_value() for variable in variables]
        with self._runner.context.override_share(share):
            yield
        for variable, value in zip(variables, before, strict=True):
            variable.assign(tf.where(share > 0, variable.read_value(), value), read_value=False)

    def average_statistics(self) -> None:
        """Averages layer statistics, such as those of batch normalization, over all pipelines.

        This is a collective: every rank with the same stages must call it.
        """
        variables = [variable for stage in self._compiled.values() for variable in stage.statistics]
        pipelines = self._replicas if self._owners is None else len(self._owners.pipelines)
        if pipelines == 1 or not variables or self._runner.group.in_local_step:
            return
        totals = self._all_reduce([variable.read_value() / pipelines for variable in variables])
        for variable, total in zip(variables, totals, strict=True):
            variable.assign(total, read_value=False)

    def _all_reduce(self, values: list[tf.Tensor]) -> list[tf.Tensor]:
        if self._owners is not None:
            return self._owners.all_reduce_over_pipelines(values)
        return list(
            tf.distribute.get_replica_context().all_reduce(tf.distribute.ReduceOp.SUM, values)
        )


def shard_of(batch: Batch, number: int, count: int) -> tuple[Batch, tf.Tensor]:
    """Returns one of `count` shards of a batch, with its share of the samples."""
    part = take_shard(batch, number, count)
    mine, samples = (tf.cast(count_samples(value), tf.float32) for value in (part, batch))
    return part, tf.math.divide_no_nan(mine, samples)


def _normalizations(model: keras.layers.Layer) -> list[str]:
    """Returns the names of the layers that normalize over a micro-batch."""
    layers = [
        layer
        for layer in model._flatten_layers()
        if isinstance(layer, keras.layers.BatchNormalization)
    ]
    return [layer.name for layer in layers if layer.trainable and not layer.synchronized]


def _map(fn: Callable[[tf.Tensor], object], targets: object) -> tuple[object, object]:
    """Maps the labels and sample weights, leaving None as it is."""
    return tf.nest.map_structure(lambda value: None if value is None else fn(value), targets)

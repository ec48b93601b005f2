"""The stages of a model, one pass at a time."""

import math
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tfdist._compat.variables import hide_batch_size
from tfdist.data.batches import count_samples, empty_like, take_shard
from tfdist.pipeline.compiled_stage import CompiledStage
from tfdist.pipeline.cut import Cut, spec_of
from tfdist.pipeline.layers.graph import inputs_of
from tfdist.pipeline.layers.keras_versions import apply_as_step, loss_of, loss_scale, rescale, update_metrics
from tfdist.pipeline.links import Line
from tfdist.pipeline.schedule import FORWARD, Slot
from tfdist.pipeline.stage_ranks import StageRanks
from tfdist.step.runner import runner_of

Batch = tuple[Any, Any, Any]


class Stages:
    """What minibatches of a compiled `PipelineModel` run through, as parts of a `tf.function`.

    Under a strategy each rank has all of them, which work on the rank's rows of each minibatch, and its optimizer sums the
    gradients; or each rank of a pipeline has some, which work on all rows of the pipeline.

    Attributes:
        own: Those of this process.
        line: Reaches the stages of other ranks.
    """

    def __init__(self, model: Any) -> None:
        self._model, self._strategy = model, model.distribute_strategy
        self._replicas = int(self._strategy.num_replicas_in_sync)
        self._cut: Cut = model._hidden.cut
        self._owners: StageRanks | None = model._hidden.owners
        self.own = range(len(self)) if self._owners is None else self._owners.stages(len(self))
        self.line: Any = None if self._owners is None else Line(self._owners, self._cut, self.own)
        self.variables = {k: list(self._cut.parts[k].model.trainable_variables) for k in self.own}
        self._compiled = {k: CompiledStage(self._cut, k, model._hidden.devices[k], model.recompute) for k in self.own}
        self._like: Any = None

    def __len__(self) -> int:
        return len(self._cut.parts)

    def order(self, plan: Callable[[int, int], Sequence[Slot]], minibatches: int) -> list[Slot]:
        """This process's passes of a batch. A rank goes through all its stages at once, since other ranks wait for the last."""
        if self._owners is None:
            return list(plan(len(self), minibatches))
        mine = [slot for slot in plan(len(self) // len(self.own), minibatches) if slot.stage == self._owners.place]
        return [slot._replace(stage=k) for slot in mine for k in (self.own if slot.direction == FORWARD else reversed(self.own))]

    def device(self, k: int) -> Any:
        """Places operations where stage k is."""
        return tf.device(self._compiled[k].device)

    def read(self, k: int) -> list[Any]:
        """The weights of stage k as they are."""
        with self.device(k):
            return [variable.read_value() for variable in self._compiled[k].variables]

    def enter(self, batch: Batch, share: Any, part: Any = 1.0) -> dict[str, Any]:
        """A minibatch before the first stage.

        Its rows are a `share` of those of all pipelines; its loss counts as a `part` if others are trained on in the same step.
        """
        # Keras 3 takes the loss of a batch that is known to have no rows for a vector.
        targets = _map(hide_batch_size, batch[1:])
        self._like = _map(spec_of, targets)
        tensors = dict(zip(self._cut.inputs, inputs_of(self._model.model, batch[0]), strict=True))
        share, part = (tf.convert_to_tensor(each, tf.float32) for each in (share, part))
        return {"tensors": tensors, "targets": targets, "loss": tf.zeros([]), "share": share, "part": part}

    def forward(self, k: int, minibatch: dict[str, Any], weights: Sequence[Any]) -> tuple[dict[str, Any], list[Any]]:
        """The minibatch after stage k, and what its backward pass will need."""
        part, tensors = self._cut.parts[k], minibatch["tensors"]
        outputs, loss, kept = self._compiled[k].forward([tensors[i] for i in part.takes], weights)
        later = {i: tensors[i] for i in part.carries} | dict(zip(part.gives, outputs, strict=True))
        return {**minibatch, "tensors": later, "loss": minibatch["loss"] + loss}, kept

    def turn(self, minibatch: dict[str, Any]) -> dict[str, Any]:
        """What goes back from the last stage: the loss's gradients; metrics learn what the outputs were."""
        outputs = [minibatch["tensors"][i] for i in self._cut.outputs]
        (y, sample_weight), scale = minibatch["targets"], loss_scale(self._model.optimizer)
        with runner_of(self._strategy).context.having_share(minibatch["share"]):
            with tf.GradientTape() as tape:
                tape.watch(outputs)
                loss = loss_of(self._model, outputs, y, sample_weight, minibatch["loss"])
                scaled = tf.cast(loss, tf.float32) * scale * minibatch["part"]
            update_metrics(self._model, loss, outputs, y, sample_weight)
        gradients = tape.gradient(scaled, outputs, unconnected_gradients=tf.UnconnectedGradients.ZERO)
        tensors = {i: g for i, g in zip(self._cut.outputs, gradients, strict=True) if g is not None and g.dtype.is_floating}
        return {"tensors": tensors, "share": minibatch["share"] * scale * minibatch["part"], "scale": scale}

    def count_nothing(self) -> None:
        """Lets metrics take part in a step whose outputs another rank has: all ranks sum what they have counted."""
        targets = _map(lambda spec: hide_batch_size(empty_like(spec)), self._like)
        outputs = {i: hide_batch_size(empty_like(self._cut.specs[i])) for i in self._cut.outputs}
        self.turn({"tensors": outputs, "targets": targets, "loss": tf.zeros([]), "share": tf.zeros([]), "part": tf.ones([])})

    def turn_together(self, pieces: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        """The same for the micro-batches of a batch, whose loss is that of the batch: it may look at all rows."""
        if len(pieces) == 1:
            return [self.turn(pieces[0])]
        first, count = pieces[0], len(pieces)
        rows = [{name: piece[name] for name in ("tensors", "targets")} for piece in pieces]
        joined = tf.nest.map_structure(lambda *parts: None if parts[0] is None else tf.concat(parts, 0), *rows)
        back = self.turn({**first, **joined, "loss": tf.add_n([piece["loss"] for piece in pieces]) / count})
        divided = {i: tf.split(gradient, count) for i, gradient in back["tensors"].items()}
        share = back["share"] / count
        return [{**back, "tensors": {i: parts[m] for i, parts in divided.items()}, "share": share} for m in range(count)]

    def backward(
        self, k: int, back: dict[str, Any], kept: Sequence[Any], weights: Sequence[Any]
    ) -> tuple[dict[str, Any], list[Any]]:
        """What goes back from stage k, and the gradients of its variables, for `apply`."""
        part, made = self._cut.parts[k], back["tensors"]
        inputs, gradients = self._compiled[k].backward([made[i] for i in part.gives if i in made], kept, weights, back["share"])
        earlier = {i: made[i] for i in part.carries if i in made}  # an input may need none
        for i, gradient in zip(part.takes, inputs, strict=True):
            if gradient is not None:
                earlier[i] = earlier[i] + gradient if i in earlier else gradient
        with self.device(k):
            gradients = rescale(self._model.optimizer, gradients, back["scale"])
        return {**back, "tensors": earlier}, gradients

    def apply(self, gradients: list[Any], variables: list[Any], count: Any) -> None:
        """Lets the optimizer change variables, as its step of a number."""
        variables = [variable for variable, gradient in zip(variables, gradients, strict=True) if gradient is not None]
        gradients = [gradient for gradient in gradients if gradient is not None]
        if self._owners is not None:
            gradients = self._all_or_none(self._owners.sum_over_pipelines(gradients))
        apply_as_step(self._model.optimizer, gradients, variables, count, are_sums=self._owners is not None)

    # Under a strategy ----------------------------------------------------------------------------------------------------

    def run(self, fn: Callable[[], Any]) -> Any:
        """Runs a function as a step of the model's strategy, if it has one."""
        return self._strategy.run(fn) if self._model.has_strategy else fn()

    def check_rows(self, batch: Batch, microbatches: int = 1, *, are_equal: bool = False) -> None:
        """Refuses a batch, on all ranks alike, that has no row for some micro-batch, or other numbers of rows."""
        rows = int(tf.nest.flatten(batch[0])[0].shape[0])
        pipelines = 1 if self._owners is None else len(self._owners.pipelines)
        pieces = microbatches * pipelines
        if rows % pieces if are_equal else 1 < pieces > rows:
            raise ValueError(
                'Each micro-batch of each pipeline has a row or more, and with schedule="gpipe" as many as the others: choose '
                "another batch size, or leave out what remains of the data by `drop_remainder=True`. Received: "
                f"a batch of {rows} rows, microbatches={microbatches}, pipelines={pipelines}."
            )

    def divide(self, batches: Sequence[Batch | None]) -> list[tuple[Any, Any]]:
        """This pipeline's rows of each minibatch, and what they are of all."""
        if self._owners is not None and len(self._owners.pipelines) > 1:
            place = self._owners.pipeline, len(self._owners.pipelines)
            return [(None, 0.0) if batch is None else part_of(batch, *place) for batch in batches]
        if self._owners is not None or self._replicas == 1:
            return [(batch, tf.ones([])) for batch in batches]
        mine = tf.cast(tf.stack([0 if batch is None else count_samples(batch) for batch in batches]), tf.float32)
        return list(zip(batches, tf.unstack(tf.math.divide_no_nan(mine, self._sum([mine])[0])), strict=True))

    def share_statistics(self) -> None:
        """Gives all pipelines the mean of what layers keep for themselves, such as a batch normalisation's moving averages."""
        variables = [variable for stage in self._compiled.values() for variable in stage.statistics]
        pipelines = self._replicas if self._owners is None else len(self._owners.pipelines)
        if pipelines == 1 or not variables:
            return
        add_up = self._sum if self._owners is None else self._owners.sum_over_pipelines
        sums = add_up([variable.read_value() / pipelines for variable in variables])
        for variable, total in zip(variables, sums, strict=True):
            variable.assign(total, read_value=False)

    def _all_or_none(self, gradients: list[Any]) -> list[Any]:
        """Where the loss is scaled, a step that one rank cannot take is taken by none: each looks at its stage alone."""
        if not hasattr(self._model.optimizer, "dynamic_growth_steps"):
            return gradients
        finite = [tf.reduce_all(tf.math.is_finite(gradient)) for gradient in gradients]
        lost = self._sum([tf.cast(~tf.reduce_all(finite), tf.float32)])[0]
        factor = tf.where(lost > 0, math.nan, 1.0)
        return [gradient * tf.cast(factor, gradient.dtype) for gradient in gradients]

    def _sum(self, values: list[Any]) -> list[Any]:
        return list(tf.distribute.get_replica_context().all_reduce(tf.distribute.ReduceOp.SUM, values))


def part_of(batch: Batch, number: int, count: int) -> tuple[Any, Any]:
    """One of so many parts of a batch, and what its rows are of all."""
    part = take_shard(batch, number, count)
    mine, rows = (tf.cast(count_samples(each), tf.float32) for each in (part, batch))
    return part, tf.math.divide_no_nan(mine, rows)


def _map(fn: Callable[[Any], Any], targets: Any) -> Any:
    """The same structure, with what is None left as it is."""
    return tf.nest.map_structure(lambda each: None if each is None else fn(each), targets)

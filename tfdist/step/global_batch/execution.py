"""Plans a globally traced step, and builds it on this rank's shards."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist.attached import Field, Record
from tfdist.data.batches import first_rows, is_batched
from tfdist.data.dummy_samples import can_copy, DummySamples, is_numeric
from tfdist.spmd.builder import build
from tfdist.spmd.placement import Batch, Multiple, Placement, REPLICATED, Sharded
from tfdist.spmd.plan import plan_graph
from tfdist.spmd.program import Locals, Value
from tfdist.spmd.resharding import check, length_of, Number, on_host, Resharder, Shards, with_dummy
from tfdist.step.context import StepContext
from tfdist.step.global_batch.mesh import as_number, DistributedVariable, GroupMesh, variable_of
from tfdist.step.global_batch.tracing import is_data, Trace
from tfdist.step.outputs import AllReduce, publish_variables, StepResults
from tfdist.step.step import Step
from tfdist.xla.scopes import is_compiled, outside_xla

_ONE_SAMPLE = "its batch has only one sample"


class _GraphInfo(Record):
    """Keeps alive the global traces that a graph was built from."""

    traces = Field[list[tf.Graph]](factory=list)


class PartitionedStep:
    """A traced step with its plan.

    Args:
        trace: The step.
        arguments: The arguments of each local replica.
        has_one_size: Whether all batched arguments are known to have one batch size.
        batch_size: The global size of a full batch, if it is known.

    Attributes:
        trace: The step.
        plan: Its plan.
        has_one_sample: Whether its batch cannot be divided, so that it runs on the whole batch.
    """

    def __init__(
        self,
        trace: Trace,
        arguments: Sequence[object],
        step: Step,
        context: StepContext,
        all_reduce: AllReduce,
        *,
        has_one_size: bool,
        batch_size: int | None,
    ) -> None:
        self.trace = trace
        self._step = step
        self._context = context
        self._all_reduce = all_reduce
        self._published: dict[int, tf.Variable] = {}
        columns = zip(*map(tf.nest.flatten, arguments), strict=True)
        self._arguments = [list(copies) for copies in columns if is_data(copies[0])]
        self._batches = self._find_batches(has_one_size)
        self.batch_size = batch_size
        self.has_one_sample = (max(trace.sizes) if trace.sizes else batch_size) == 1
        self.plan = plan_graph(
            trace.graph,
            self._input_values(),
            self._result_placement,
            global_randomness=context.global_randomness,
            # XLA would compile the rest of the step again for each number of selected rows.
            shards_selections=not is_compiled(),
            has_gathered_inputs=bool(self.gathered_inputs),
            fallback_reason=_ONE_SAMPLE if self.has_one_sample else "",
        )

    def _find_batches(self, has_one_size: bool) -> dict[int, Batch]:
        """Returns the batch of each argument that stays sharded, by the argument's index.

        Batch 0 is the one whose samples the step's barrier counts.
        """
        batched = [index for index, copies in enumerate(self._arguments) if is_batched(copies[0])]
        batches: dict[int, Batch] = {}
        for number, index in enumerate(batched):
            size = self.trace.sizes[number] if self.trace.sizes else None
            # A single row may be broadcast over the samples.
            if not isinstance(self._arguments[index][0], tf.Tensor) or size == 1:
                continue
            batches[index] = Batch(number, size)
            for other in batches.values():
                if has_one_size or (size is not None and other.size == size):
                    other.merge(batches[index])
        return batches

    def _input_values(self) -> list[Value]:
        graph = self.trace.graph
        values = [Value.of(tensor) for tensor in graph.inputs]
        remaining = iter(values)
        for index, copies in enumerate(self._arguments):
            for _ in tf.nest.flatten(copies[0], expand_composites=True):
                value = next(remaining)
                value.is_data = True
                if index in self._batches:
                    value.placement = Sharded(0, self._batches[index])
                    value.leading_dim = Multiple(self._batches[index])
                    value.refine(value.shape)
        for tensor, value in zip(graph.external_captures, remaining, strict=False):
            variable = variable_of(tensor)
            if variable is not None:
                value.variable = DistributedVariable(variable, self._step, self._publish)
        return values

    def _result_placement(self, value: Value) -> Placement:
        placement = value.placement
        is_dense = all(isinstance(part, tf.Tensor) for part in tf.nest.flatten(self.trace.outputs))
        if self._step.is_prediction and is_dense and isinstance(placement, Sharded):
            if placement.axis == 0 and placement.blocks == 1:
                return placement
        return REPLICATED

    @property
    def gathered_inputs(self) -> list[str]:
        """Describes the ragged and sparse arguments, which are gathered before the step."""
        firsts = [copies[0] for copies in self._arguments if is_batched(copies[0])]
        composites = [value for value in firsts if not isinstance(value, tf.Tensor)]
        return [f"an input, a {type(value).__name__} of {value.dtype.name}" for value in composites]

    @property
    def num_batches(self) -> int:
        """How many batch sizes of the arguments are not known to be equal."""
        return len(set(self._batches.values()))

    def run(self) -> StepResults:
        """Builds the step, after its barrier. This is a collective: every rank must call it."""
        mesh = GroupMesh(self._context, self._step, self._all_reduce)
        resharder = Resharder(mesh, range(len(mesh.devices)), {})
        arguments = dict(enumerate(self._arguments))
        for batch in dict.fromkeys(self._batches.values()):
            indices = [index for index, other in self._batches.items() if other == batch]
            columns = self._divide(batch, [arguments[index] for index in indices], resharder)
            arguments.update(zip(indices, columns, strict=True))

        inputs: list[Locals] = []
        for index, copies in arguments.items():
            if is_batched(copies[0]) and index not in self._batches:
                copies = [self._context.group.all_gather_samples(copies)] * len(copies)
            flat = [tf.nest.flatten(copy, expand_composites=True) for copy in copies]
            inputs += map(list, zip(*flat, strict=True))

        # The traced graph owns the Python functions that operations call.
        current = tf.compat.v1.get_default_graph()
        _GraphInfo(current).traces.append(self.trace.graph)
        results = build(self.plan, [*inputs, *self._captures(len(mesh.devices))], resharder)
        self._publish()
        self._step.written = self._published
        return self._outputs(results, resharder)

    def _divide(self, batch: Batch, columns: list[Locals], resharder: Resharder) -> list[Locals]:
        """Records how a batch is divided, and returns its tensors with dummy samples."""
        counts, *others = (resharder.map(lambda _, x: length_of(x), copies) for copies in columns)
        for lengths in others:
            for count, length in zip(counts, lengths, strict=True):
                message = "The step combines inputs whose batch sizes differ. Their shards have:"
                with on_host():
                    check(count == length, message, count, length)
        total = self._total(batch, counts, resharder)

        columns = self._fill(columns, counts, total, resharder)
        lengths = resharder.map(lambda _, tensor: length_of(tensor), columns[0])
        resharder.shards[batch] = Shards(total, counts, lengths)
        return columns

    def _fill(
        self, columns: list[Locals], counts: Sequence[Number], total: Number, resharder: Resharder
    ) -> list[Locals]:
        """Gives empty shards a copy of another replica's sample, which all kernels accept."""
        mesh = resharder.mesh
        group = self._context.group
        # Shards differ by at most one sample, so none is empty if one has two.
        if any(isinstance(count, int) and count > 1 for count in counts):
            return columns
        shards = [list(tensors) for tensors in zip(*columns, strict=True)]
        if not can_copy(shards[0]):
            return [resharder.map(lambda _, x: with_dummy(x), copies) for copies in columns]

        dummies = DummySamples(group)
        with on_host():
            is_short = tf.less(total, mesh.size)
            are_empty = [tf.equal(count, 0) for count in counts]
            to_ranks = is_short if group.active_world.has_peers else False
            received = dummies.broadcast(
                shards[0], mesh.devices[0], to_ranks=to_ranks, to_devices=is_short
            )
        for replica, shard in enumerate(shards):
            if not shard[0].shape[0]:
                device = mesh.devices[replica]
                shards[replica] = dummies.fill(
                    shard, device, are_empty[replica], received, may_invent=is_numeric(shard)
                )
        return [list(tensors) for tensors in zip(*shards, strict=True)]

    def _total(self, batch: Batch, counts: Sequence[Number], resharder: Resharder) -> Number:
        """Returns the global size of a batch. For any but the first, this may be a collective."""
        size = batch.root.size
        if size is not None and batch.root.number != 0:
            return size
        with on_host():
            if not self._context.group.active_world.has_peers:
                total = sum(counts)
            elif batch.root.number == 0:
                total = as_number(self._step.samples)
            else:
                terms = resharder.map(lambda _, count: tf.cast(count, tf.int64), list(counts))
                total = as_number(tf.reshape(resharder.mesh.all_reduce([terms])[0][0], []))
            if size is None:
                return total
            message = (
                "The step was traced for a fixed batch size. Compile the model again before you "
                "change it. Expected and received:"
            )
            check(total == size, message, size, total)
        return size

    def _captures(self, num_local: int) -> list[Locals]:
        """Returns what the step has captured, with each replica's own copy of a variable."""
        graph = self.trace.graph
        deferred = [closure() for closure in graph.deferred_external_captures]
        captures = []
        for tensor in (
            *graph.external_captures,
            *tf.nest.flatten(deferred, expand_composites=True),
        ):
            variable = variable_of(tensor)
            if variable is None or num_local == 1:
                captures.append([tensor] * num_local)
            else:
                captures.append([copy.handle for copy in variable.values])
        return captures

    def _publish(self) -> None:
        publish_variables(self._step, self._context, self._all_reduce)
        self._published |= self._step.written
        self._step.written = {}

    def _outputs(self, results: list[Locals], resharder: Resharder) -> StepResults:
        if not self._step.is_prediction:
            outputs = self._structured([tensors[0] for tensors in results])
            return outputs, dict(outputs) if isinstance(outputs, Mapping) else {}

        # Keras concatenates the replicas' predictions, so only replica 0 returns a replicated one.
        sharded: set[int] = set()
        for index, placement in enumerate(self.plan.results):
            if isinstance(placement, Sharded):
                results[index] = resharder.without_dummy(results[index], placement.batch)
                sharded.update(map(id, results[index]))

        def predictions(replica: int, *tensors: tf.Tensor) -> object:
            def own_part(value: object) -> object:
                if id(value) in sharded or not is_batched(value):
                    return value
                with on_host():
                    rows = tf.where(resharder.mesh.indices[replica] == 0, tf.int32.max, 0)
                with outside_xla():
                    return first_rows(value, rows)

            return tf.nest.map_structure(own_part, self._structured(tensors))

        return distribute_utils.regroup(tuple(resharder.map(predictions, *results))), {}

    def _structured(self, tensors: Sequence[tf.Tensor]) -> object:
        remaining = iter(tensors)
        return tf.nest.map_structure(
            lambda value: next(remaining) if isinstance(value, tf.Tensor) else value,
            self.trace.outputs,
            expand_composites=True,
        )

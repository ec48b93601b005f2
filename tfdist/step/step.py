"""The state of one step."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Callable, Iterator

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import has_custom_step, may_merge_slices
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.step.agreement.checker import StepComparison
from tfdist.step.batch_shard import BatchShard
from tfdist.step.options import StepOptions

Batch = tuple[object, ...]
"""The arguments of `Strategy.run`."""
_STEPS = {
    **dict.fromkeys(("fit", "train"), "train_step"),
    **dict.fromkeys(("evaluate", "test"), "test_step"),
    "predict": "predict_step",
}


class Step:
    """The purpose and the progress of one call of `Strategy.run`.

    Attributes:
        name: Its name in messages, such as "Net.train_step".
        method: The model's method that it runs, such as "train_step"; empty outside of Keras.
        is_custom: Whether the model overrides a step or `compute_loss`.
        averages: Whether gradients are averaged over the samples of the replicas, and not summed.
        is_keras_step: Whether a Keras method runs it, and not a custom training loop.
        has_global_batch: Whether the ranks are known to have shards of one batch.
        is_for_replicas: Whether the user has said that it describes one shard, by `strategy.run` or
            `loss_reduction`.
        is_run_by_script: Whether the script has called `strategy.run`, and not Keras.
        are_nonempty: For each local replica, whether the shapes show that it has samples.
        static_counts: The batch size in the shapes that each local replica sees, with a dummy
            sample; None if unknown.
        is_whole_batch: Whether every replica runs it eagerly on all samples.
        is_asynchronous: Whether this rank runs it on a whole batch that no other rank trains on.
        on_normalization: Called with a batch normalization layer that updates its statistics.
        is_in_stage: Whether the layers of a pipeline stage are being traced.
        syncs_batch_norm: Whether all batch normalization uses the global batch.
        syncs_for_short_batch: Whether it does so only because the batch is short, or may be.
        moves_metrics_to_chief: Whether rank 0 takes over all metric state once it is summed, so
            that it can reset a metric alone.
        merges_slices: Whether duplicate indices of a sparse gradient may be summed.
        losses: What tapes have differentiated, in a step that runs directly.
        first_reduced: The first variable of the last gradient exchange.
        reduced: The ids of all variables whose gradients were reduced.
        assigned_weights: Trainable variables to which replicas assigned values that depend on their
            samples, by id.
        totals: In a job of one process, the sums of metric state that were all-reduced, by id.
        reducer_state: The compression residuals of the last exchange.
        comparison: Compares its constants and input between ranks; None if that is turned off.
        before_barrier: Called each time the step runs, just before its barrier.
        on_success: Called once it has been traced, or has run eagerly, without an error.
    """

    def __init__(self, fn: Callable[..., object], call: Call | None, options: StepOptions) -> None:
        name = getattr(fn, "__name__", type(fn).__name__)
        self._purpose = f"{call.method}: {name}" if call else f"run {name}"
        self.method = _STEPS[call.method.partition("_")[0]] if call else ""
        self.name = f"{type(call.model).__name__}.{self.method}" if call else name
        # A pipeline overrides the step too, but with tfdist's own, which needs no correction.
        self.is_custom = call is not None and not options.pipelined and has_custom_step(call.model)
        # A custom step is written for one process, where a loss is a mean over the batch.
        self.averages = self.is_custom and options.loss_reduction != "sum"
        self.is_keras_step = call is not None
        self.model = call.model if call else None
        self.is_prediction = call is not None and call.method.startswith("predict")
        self.is_accumulated = False
        self.is_for_replicas = call is None or options.loss_reduction != "auto"
        self.is_run_by_script = False
        self.is_whole_batch = False
        self.is_asynchronous = False
        self.on_normalization: Callable[[keras.layers.Layer], None] = lambda layer: None
        self.is_in_stage = False
        self.syncs_batch_norm = False
        self.syncs_for_short_batch = False
        self.moves_metrics_to_chief = False
        self.has_global_batch = False
        self.merges_slices = call is not None and may_merge_slices(call.model)
        self.are_nonempty: list[bool] = []
        self.static_counts: list[int | None] = []
        self.comparison: StepComparison | None = None
        self.before_barrier: Callable[[], None] = lambda: None
        self.on_success: list[Callable[[], None]] = []
        self.restart()

    def restart(self) -> None:
        """Resets what the step has recorded, so that it can be traced in the current graph."""
        self._shapes: list[str] = []
        self._description = self._purpose
        self.num_reductions = 0
        self.first_reduced: tf.Variable | None = None
        self.reduced: set[int] = set()
        self.assigned_weights: dict[int, tf.Variable] = {}
        self.reducer_state: ReducerState | None = None
        self.shards: list[BatchShard] | None = None
        self.counts: list[tf.Tensor] | None = None
        self.samples: tf.Tensor | None = None
        self.losses: list[tf.Tensor] = []
        self.written: dict[int, tf.Variable] = {}
        self.totals: dict[int, tf.Tensor] = {}
        self.graph = tf.compat.v1.get_default_graph()

    @contextlib.contextmanager
    def override(self, **attributes: object) -> Iterator[None]:
        """Overrides attributes temporarily."""
        before = {name: getattr(self, name) for name in attributes}
        vars(self).update(attributes)
        try:
            yield
        finally:
            vars(self).update(before)

    def reaches(self, kinds: tuple[str, ...]) -> bool:
        """Returns whether the current graph is the step's, or nested in it by `kinds` of graphs."""
        graph = tf.compat.v1.get_default_graph()
        while graph is not self.graph and type(graph).__name__ in kinds:
            graph = graph.outer_graph
        return graph is self.graph

    def record_reduction(self, values: list[tf.Tensor]) -> None:
        self.num_reductions += 1
        self._shapes += [f"{value.shape} {value.dtype.name}" for value in values]
        self._describe()

    def _describe(self) -> None:
        shapes = ", ".join(self._shapes)
        checksum = zlib.crc32(shapes.encode())
        self._description = (
            f"{self._purpose}, which reduces {len(self._shapes)} tensors ({shapes[:80]}..., "
            f"{checksum:08x})"
        )

    def record_gather(self, dtype: tf.DType) -> None:
        self._shapes.append(f"gathered {dtype.name}")
        self._describe()

    def record_compilation(self) -> None:
        """Lets the barrier catch a rank whose step is uncompiled, and so has other buckets."""
        if self._shapes:
            self._description += ", in compiled segments"

    def enter_barrier(self) -> str:
        """Calls `before_barrier`, and returns the text that the barrier compares between ranks."""
        self.before_barrier()
        return (
            f"{self._description}, on the whole batch" if self.is_whole_batch else self._description
        )

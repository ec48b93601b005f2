"""The all-reduces of one compiled step, in an order that XLA cannot change."""

import itertools
from collections.abc import Callable, Sequence
from statistics import median

import tensorflow as tf
from tensorflow.compiler.tf2xla.ops import gen_xla_ops

from tfdist.comm.backends.device.collectives import CollectiveGroup
from tfdist.comm.graph_state import graph_state
from tfdist.comm.in_xla.device_ids import set_device_id
from tfdist.comm.reducers.packing import join, split
from tfdist.comm.tensors import Gradient, size_bytes
from tfdist.xla.scopes import compiled_collective, is_outside_xla, outside_xla

_ABORTED = (
    "NCCL has aborted an all-reduce of this step, so the weights in memory are invalid. Look at "
    "the output of the other ranks, with NCCL_DEBUG=INFO, and resume from a checkpoint."
)


def create_xla_group(everyone: CollectiveGroup, position: int) -> CollectiveGroup:
    """Returns a second group of all GPUs for XLA alone, given this rank's position in the first.

    A group has one NCCL id, which can create only one communicator. Every rank must call this.
    """
    (device,) = everyone.devices
    set_device_id(device, position)
    return everyone.collectives.group([device], everyone.size)


class XlaCollectives:
    """Traces all-reduces over all ranks, which have one GPU each, into the graph of a step.

    Ranks with different shards or autotuning results compile different programs, and XLA would
    combine, order and lay out the messages of each as it sees fit. So each message is flat, and
    depends on the previous one through a zero whose value XLA does not know:

    ```
    bucket 0 + zero -> all-reduce -> zero
                          bucket 1 + zero -> all-reduce -> zero
                                                       1 + zero -> all-reduce -> number of ranks?
    ```

    Args:
        group: From `create_xla_group`.
        host_token: The variable that orders this rank's other messages.

    Attributes:
        device: This rank's GPU.
        num_messages: How many all-reduces were traced.
        notes: What else must be equal on all ranks for their messages to match.
    """

    def __init__(self, group: CollectiveGroup, host_token: tf.Variable) -> None:
        (self.device,) = group.devices
        self.num_messages = 0
        self.notes: list[str] = []
        self._group = group
        self._watchdog = group.collectives.watchdog
        self._device_token = group.collectives.tokens[self.device]
        self._host_token = host_token
        self._graph = tf.compat.v1.get_default_graph()
        self._last_total: tf.Tensor | None = None
        self._deferred: list[tf.Tensor] = []
        self._deferred_sums: list[tf.Tensor] = []

    def accepts(self, value: Gradient) -> bool:
        """Returns whether a value can be reduced here; not in a branch, loop or nested function."""
        return (
            not tf.executing_eagerly()
            and tf.compat.v1.get_default_graph() is self._graph
            and not is_outside_xla()
            and (value.dtype.is_floating or value.dtype.is_integer)
        )

    def all_reduce(
        self, tensors: list[tf.Tensor], buckets: Sequence[Sequence[int]]
    ) -> list[tf.Tensor]:
        """Sums tensors in buckets of one dtype, none of which may be empty.

        This is a collective: every rank must call it.
        """
        values = tensors + self._deferred
        buckets = list(buckets)
        if self._deferred:
            # Place the bucket of deferred values so that its all-reduce overlaps with computing the
            # last full bucket, but never first.
            sizes = [sum(size_bytes(values[index]) for index in bucket) for bucket in buckets]
            full = [number for number, size in enumerate(sizes) if size >= median(sizes)]
            buckets.insert(max([1, *full]), range(len(tensors), len(values)))
            self._deferred = []

        if not self.num_messages:
            self._watchdog.begin_step([graph_state()["barrier"]], self._device_token)
        with tf.device(self.device):
            sums = self._reduce([[values[index] for index in bucket] for bucket in buckets])
        by_index = dict(zip(itertools.chain(*buckets), sums, strict=True))
        self._deferred_sums += [by_index[index] for index in range(len(tensors), len(values))]
        return [by_index[index] for index in range(len(tensors))]

    def begin_all_reduce(self, bucket: list[tf.Tensor]) -> Callable[[], list[tf.Tensor]]:
        """Adds a bucket that needs the whole backward pass to the next `all_reduce`, if any.

        Returns a function that gives its sums. This is a collective: every rank must call both.
        """
        self._deferred = bucket
        self._deferred_sums = []

        def finish() -> list[tf.Tensor]:
            if self._deferred:
                self.all_reduce([], [])
            return self._deferred_sums

        return finish

    def finish(self) -> None:
        """Makes the step wait for its all-reduces, and fail if NCCL has aborted any.

        After an abort, the program goes on with unreduced values. A last all-reduce with a known
        result reveals that.
        """
        if not self.num_messages:
            return
        (count,) = self.all_reduce([tf.ones([])], [[0]])
        with outside_xla(), tf.device("CPU:0"):
            check = tf.raw_ops.Assert(condition=count == self._group.size, data=[_ABORTED])
        self._watchdog.end_step([check])

    def _reduce(self, buckets: list[list[tf.Tensor]]) -> list[tf.Tensor]:
        totals: list[tf.Tensor] = []
        for packed in map(join, buckets):
            with compiled_collective():
                if totals:
                    # XLA waits for an all-reduce where its result is first used. This delays that
                    # until the next bucket is computed, so that the two overlap.
                    packed, totals[-1] = gen_xla_ops.xla_optimization_barrier([packed, totals[-1]])
                totals.append(self._send(packed, totals[-1] if totals else self._last_total))
        self._last_total = totals[-1]
        return list(itertools.chain(*map(split, totals, buckets)))

    def _send(self, packed: tf.Tensor, previous: tf.Tensor | None) -> tf.Tensor:
        zero = self._device_token.read_value()
        if previous is not None:
            zero = tf.where(previous[0] > 0, zero, -zero)
        self.num_messages += 1
        return tf.raw_ops.CollectiveReduceV2(
            input=tf.tensor_scatter_nd_add(packed, [[0]], [tf.cast(zero, packed.dtype)]),
            group_size=self._group.size,
            group_key=self._group.key,
            instance_key=1,  # XLA ignores it
            # The tokens order this all-reduce after the barrier, and among the messages outside of
            # XLA.
            ordering_token=[self._device_token.handle, self._host_token.handle],
            merge_op="Add",
            final_op="Id",
            communication_hint="nccl",
        )

"""Keeps the result of an aborted NCCL operation from being used."""

from collections.abc import Sequence

import tensorflow as tf

from tfdist.comm.tensors import host_variable


class AbortCheck:
    """A check that raises after a collective if the watchdog or a lost peer has aborted it.

    TensorFlow reports an NCCL operation as successful if it was launched, even if an abort has
    ended it with garbage in its output. Only the next collective fails. So the results wait for an
    extra collective: an all-reduce on the CPU, in a group of one, which sends nothing and copies
    nothing from a GPU. TensorFlow refuses new collectives before it aborts NCCL, so there is no
    race.

    Args:
        group_key: A key that no other group of the job has.
    """

    def __init__(self, group_key: int) -> None:
        self._group_key = group_key
        self._token = host_variable(0.0, tf.float32)

    def guard(self, results: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Returns the same values, which become available only if no abort has preceded them."""
        check = self.run_after(results)
        guarded = []
        for result in results:
            with tf.device(result.device), tf.control_dependencies([check]):
                guarded.append(tf.identity(result))
        return guarded

    def run_after(self, tensors: Sequence[tf.Tensor]) -> tf.Tensor:
        """Runs the check once some tensors exist, and returns its meaningless result."""
        with tf.device("CPU:0"):
            value = tf.zeros([1])
            with tf.control_dependencies(list(tensors)):
                return tf.raw_ops.CollectiveReduceV2(
                    input=value,
                    group_size=1,
                    group_key=self._group_key,
                    instance_key=1,
                    ordering_token=[self._token.handle],
                    merge_op="Add",
                    final_op="Id",
                )

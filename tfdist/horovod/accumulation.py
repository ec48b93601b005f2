"""`backward_passes_per_step`: a rank sums the gradients of several batches before an update."""

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist._compat.variables import unwrap
from tfdist.comm.tensors import host_variable, variable_on
from tfdist.errors import UnsupportedError
from tfdist.horovod.gradients import Gradients
from tfdist.horovod.job import current_job


class Accumulator:
    """Sums the gradients of one list of variables over several batches.

    Each rank has its own sums, and checkpoints do not include them.
    """

    def __init__(
        self, gradients: Gradients, variables: Sequence[tf.Variable], passes: int, *, averages: bool
    ) -> None:
        self._passes = passes
        self._divisor = passes if averages else 1
        job = current_job()
        # The host decides whether to communicate. Alone, XLA compiles that decision too.
        self._count = (
            host_variable(0, tf.int64) if job.size > 1 else variable_on(job.device, 0, tf.int64)
        )
        with tf.init_scope():  # a variable that this trace has created has no value yet
            self._sums = {
                index: variable_on(
                    variable.device, tf.zeros(variable.shape, variable.dtype), variable.dtype
                )
                for index, variable in enumerate(map(unwrap, variables))
                if gradients[index] is not None
            }

    def add(
        self,
        gradients: Gradients,
        update: Callable[[Gradients], object],
        skip: Callable[[], object],
    ) -> None:
        """Adds one batch's gradients to the sums.

        After every `passes` batches, it calls `update` with the sums, or their averages, and resets
        them. After any other batch, it calls `skip`.
        """
        present = {index for index, gradient in enumerate(gradients) if gradient is not None}
        if present != self._sums.keys():
            raise UnsupportedError(
                "With `backward_passes_per_step`, the same variables must have gradients in each "
                "pass. Give the tape unconnected_gradients='zero'.",
                indices=sorted(present ^ self._sums.keys()),
            )
        for index, total in self._sums.items():
            total.assign_add(tf.cast(tf.convert_to_tensor(gradients[index]), total.dtype))

        def update_and_reset() -> None:
            sums = {index: total / self._divisor for index, total in self._sums.items()}
            update([sums.get(index) for index in range(len(gradients))])
            for total in self._sums.values():
                total.assign(tf.zeros_like(total))

        def only_count() -> None:
            skip()

        with tf.device(self._count.device):
            is_due = self._count.assign_add(1) % self._passes == 0
        tf.cond(is_due, update_and_reset, only_count)

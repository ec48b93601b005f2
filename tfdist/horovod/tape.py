"""A gradient tape whose gradients are reduced over all ranks."""

from collections.abc import Sequence

import tensorflow as tf
import wrapt

from tfdist.comm.tensors import Gradient
from tfdist.errors import ArgumentTypeError
from tfdist.horovod.gradients import GradientReducer
from tfdist.horovod.local_variables import LocalVariables
from tfdist.horovod.options import Average, Compression, Compressor, ReduceOp
from tfdist.horovod.process_set import check_process_set, global_process_set

_Pairs = list[tuple[tf.Variable, Gradient | None]]


class DistributedGradientTape(wrapt.ObjectProxy):  # type: ignore[type-arg]
    """Wraps a tape, so that `gradient` returns the average over all ranks.

    It takes the arguments of `DistributedOptimizer` that concern the all-reduce.

    Example:
        >>> import tfdist.horovod.tensorflow as hvd
        >>> hvd.init()
        >>> weight = tf.Variable(3.0)
        >>> with tf.GradientTape() as tape:
        ...     loss = weight**2
        >>> float(hvd.DistributedGradientTape(tape).gradient(loss, weight))
        6.0
        >>> hvd.shutdown()
    """

    def __init__(
        self,
        gradtape: tf.GradientTape,
        device_dense: str = "",
        device_sparse: str = "",
        compression: Compressor = Compression.none,
        sparse_as_dense: bool = False,
        op: ReduceOp = Average,
        gradient_predivide_factor: float = 1.0,
        num_groups: int = 0,
        groups: object = None,
        process_set: object = global_process_set,
        scale_local_gradients: bool = True,
    ) -> None:
        check_process_set(process_set)
        if isinstance(gradtape, DistributedGradientTape):
            # A script may wrap a persistent tape again for each of its losses.
            gradtape = gradtape.__wrapped__
        if not isinstance(gradtape, tf.GradientTape):
            raise ArgumentTypeError("Pass a tf.GradientTape.", gradtape=type(gradtape).__name__)
        super().__init__(gradtape)
        self._self_reducer = GradientReducer(
            compression, sparse_as_dense, op, gradient_predivide_factor, scale_local_gradients
        )
        self._self_local = LocalVariables()

    def __enter__(self) -> "DistributedGradientTape":
        self.__wrapped__.__enter__()
        return self

    def register_local_source(self, source: tf.Variable) -> None:
        """Leaves a source's gradient out of the all-reduce.

        With `scale_local_gradients`, the gradient is still divided by the number of ranks.
        """
        self._self_local.add(source)

    @tf.autograph.experimental.do_not_convert
    def gradient(
        self,
        target: object,
        sources: object,
        output_gradients: object = None,
        use_generic_names: bool = False,
        **options: object,
    ) -> object:
        """Returns the reduced gradients. This is a collective: every rank must call it."""
        own = self.__wrapped__.gradient(target, sources, output_gradients, **options)
        reduced = self._self_reducer.for_script(
            tf.nest.flatten(own), tf.nest.flatten(sources), self._self_local
        )
        return tf.nest.pack_sequence_as(own, reduced)

    @tf.autograph.experimental.do_not_convert
    def get_local_and_global_gradients(
        self,
        target: object,
        sources: Sequence[tf.Variable],
        output_gradients: object = None,
        use_generic_names: bool = False,
    ) -> tuple[_Pairs, _Pairs]:
        """Returns two lists of (source, gradient) pairs: for local sources, and for the rest.

        A source is local if it was passed to `register_local_source`.
        """
        gradients = tf.nest.flatten(self.gradient(target, sources, output_gradients))
        pairs = list(zip(sources, gradients, strict=True))
        local = [pair for pair in pairs if pair[0] in self._self_local]
        return local, [pair for pair in pairs if pair[0] not in self._self_local]

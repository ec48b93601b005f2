"""Each replica's share of the global batch, for the code that runs inside a step."""

import contextlib
import functools
from collections.abc import Callable, Sequence

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils, values_util

from tfdist._compat.calls import current_call
from tfdist.attached import Field, Record
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.tensors import Copies, Gradient, scale
from tfdist.step.batch_shard import BatchShard, zero_if_empty
from tfdist.step.notices import Notices
from tfdist.step.refusals import unproven_on_shards
from tfdist.step.step import Step

_SEED_STRIDE = 1_000_003  # users' seeds often differ by 1


class JitInfo(Record):
    """How a model has been asked to compile its steps."""

    jit_is_auto = Field[bool](True)
    """Whether a step may fall back from XLA."""
    may_precompile = Field[bool](False)
    """Whether an elastic job may compile it ahead for other numbers of ranks."""
    has_fallen_back = Field[bool](False)
    """Whether a step has run uncompiled, although `jit_compile` is set."""


class StepContext:
    """Weights what replicas compute by their samples, so that its sum is what one process computes.

    Attributes:
        group: The process group.
        global_randomness: Whether random numbers are drawn as in one process.
        step: The call of `Strategy.run` that is being traced, or runs eagerly; None outside of one.
    """

    def __init__(self, group: ProcessGroup, *, global_randomness: bool = False) -> None:
        self.group = group
        self.global_randomness = global_randomness
        self._notices = Notices()
        self.step: Step | None = None

    @property
    def averages(self) -> bool:
        """Whether the gradients of this step are averaged, and not summed."""
        return self.step is not None and self.step.averages

    @property
    def syncs_batch_norm(self) -> bool:
        """Whether all batch normalization in this step uses the global batch."""
        return self.step is not None and self.step.syncs_batch_norm

    @property
    def replica(self) -> int:
        """The index of the calling replica within this rank."""
        return int(values_util.get_current_replica_id_as_int())

    def seed_offset(self, replica: int) -> int:
        """Returns what a local replica adds to seeds, for a random stream of its own."""
        return int(self.group.first_random_stream + replica) * _SEED_STRIDE

    def batch_share(self) -> tf.Tensor:
        """Returns this replica's share of the samples of the global batch."""
        return self.shares()[self.replica]

    def sample_count(self) -> tf.Tensor:
        """Returns how many samples this replica has; -1 if that is not known."""
        counts = None if self.step is None else self.step.counts
        return counts[self.replica] if counts else tf.constant(-1, tf.int64)

    @property
    def shard(self) -> BatchShard | None:
        """This replica's shard; None if all are known to be equal, or nothing is known of them."""
        if self.step is None or self.step.shards is None:
            return None
        return self.step.shards[self.replica]

    def drop_dummy(self, samples: tf.Tensor) -> tf.Tensor:
        """Returns this replica's samples without the rows of a dummy sample."""
        return samples if self.shard is None else self.shard.drop_dummy(samples)

    def mask_dummy(self, value: Gradient, neutral: float = 0) -> Gradient:
        """Replaces this replica's term of a reduction by `neutral` if it ran on a dummy sample."""
        return value if self.shard is None else self.shard.mask_dummy(value, neutral)

    def mask_dummies(self, copies: Copies) -> Copies:
        """Returns the local replicas' terms of a sum, with zeros for those of dummy samples."""
        if self.step is None or self.step.shards is None:
            return copies
        return _on_own_devices(lambda copy, shard: shard.mask_dummy(copy), copies, self.step.shards)

    @property
    def may_have_dummies(self) -> bool:
        """Whether a local replica may compute on a dummy sample."""
        shards = None if self.step is None else self.step.shards
        return any(shard.may_have_dummy for shard in shards or ())

    def can_communicate(self) -> bool:
        """Returns whether a replica may run a collective in the graph that is being traced."""
        if self.step is None:
            return False
        # Several local replicas cannot synchronize inside their own branches.
        allowed_graphs = ("CondBranchFuncGraph",) if self._num_local == 1 else ()
        return self.step.reaches(allowed_graphs)

    def refuse_unless_for_replicas(self, reason: str) -> None:
        """Raises for an operation whose result on a shard differs from that of one process.

        It does not raise if the user has said that the step describes one shard, by `strategy.run`
        or `loss_reduction`, or if batches are not split.

        Raises:
            UnsupportedStepError: If the step is expected to give the result of one process.
        """
        step = self.step
        if step is not None and not step.is_for_replicas and self.group.active_world.splits_batches:
            raise unproven_on_shards(step.name, reason)

    def warn_once(self, message: str) -> None:
        """Logs a warning about the step, once for each model."""
        if self.step is not None and self.group.global_world.rank == 0:
            self._notices.warn_once(self.step.model, message)

    def log_fallback(self, reason: str) -> None:
        """Logs once for each model that its step runs without XLA, and ends its precompilation."""
        model = getattr(current_call(), "model", None)
        if model is not None:
            JitInfo(model).may_precompile = False
            JitInfo(model).has_fallen_back = True
        if self.group.global_world.rank == 0:
            self._notices.log_fallback(model, reason)

    @property
    def _num_local(self) -> int:
        return self.group.active_world.num_local

    def shares(self) -> list[tf.Tensor]:
        """Returns each local replica's share of the samples."""
        if self.step is not None and self.step.shards:
            return [shard.share for shard in self.step.shards]
        return [tf.constant(1 / self.group.world.num_replicas)] * self._num_local

    def gradient_weights(self) -> list[tf.Tensor] | list[float]:
        """Returns what each local replica's gradient is multiplied by before the sum."""
        return self.shares() if self.averages else [1.0] * self._num_local

    def copies(self, value: object) -> Copies:
        """Returns each local replica's copy of a value, repeating one that is not distributed."""
        if isinstance(value, tf.distribute.DistributedValues):
            copies = value.values
        else:
            copies = (value,) * self._num_local
        return [
            copy if isinstance(copy, tf.IndexedSlices) else tf.convert_to_tensor(copy)
            for copy in copies
        ]

    def weighted(
        self, value: object, *, is_gradient: bool = True, may_branch: bool = True
    ) -> Copies:
        """Returns each local replica's copy of a value, ready to be summed.

        The copy of a replica without samples is zero. If the step averages gradients, each gradient
        is multiplied by its replica's share. Keras's own step does not average: in the direct mode,
        `tfdist.integration.losses.scaling` has weighted its loss by the share already.
        """
        copies = self.copies(value)
        step = self.step
        if step is None or step.is_accumulated:
            return copies
        if step.averages and is_gradient:
            return _on_own_devices(scale, copies, self.shares())
        if copies[0].dtype.is_integer and self.may_have_dummies:
            return self.mask_dummies(copies)
        if step.shards is not None:
            return _on_own_devices(
                functools.partial(zero_if_empty, may_branch=may_branch), copies, step.shards
            )
        return copies

    def for_accumulation(self, gradients: list[Gradient]) -> list[Gradient]:
        """Weights each replica's gradients without reducing them, to accumulate over steps."""
        if self.step is None:
            return gradients
        return [distribute_utils.regroup(tuple(self.weighted(gradient))) for gradient in gradients]

    def accumulated(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which sums of `for_accumulation` results are not weighted again."""
        if self.step is None:
            return contextlib.nullcontext()
        return self.step.override(is_accumulated=True)

    def sum_on_devices(self, gradients: list[Gradient]) -> list[tf.Tensor]:
        """Returns the dense sum of each weighted gradient over this rank's replicas."""
        return self.group.sum_locally(
            [
                _on_own_devices(tf.convert_to_tensor, self.weighted(gradient))
                for gradient in gradients
            ]
        )

    def tracing_stages(self) -> contextlib.AbstractContextManager[None]:
        """Returns the context for tracing a pipeline's stages.

        The traces serve all steps, so this step's shards do not apply and writes are not recorded.
        """
        if self.step is None:
            return contextlib.nullcontext()
        return self.step.override(shards=None, written={}, is_in_stage=True)

    def override_share(self, share: tf.Tensor) -> contextlib.AbstractContextManager[None]:
        """Overrides the share of this rank's only replica, for a step that shards its own batch."""
        if self.step is None:
            return contextlib.nullcontext()
        return self.step.override(
            shards=[BatchShard.of_share(self.group.world.num_replicas, share)]
        )


def _on_own_devices(
    function: Callable[..., Gradient], copies: Copies, *others: Sequence[object]
) -> Copies:
    """Maps over the replicas' copies.

    Operations without a device would all be placed on the first GPU.
    """
    results = []
    for copy, *arguments in zip(copies, *others, strict=False):
        with tf.device(copy.device):
            results.append(function(copy, *arguments))
    return results

"""Decides how a step runs. `decide` holds the whole rule, and its first match wins."""

import dataclasses
import enum
from typing import NamedTuple

from tfdist.step.options import StepOptions


class Mode(str, enum.Enum):
    """How the replicas run a step."""

    DIRECT = "direct"
    """Each runs it unchanged on its shard, and their gradients are all-reduced."""
    PARTITIONED = "partitioned"
    """It is traced once on the global batch, and `tfdist.spmd` divides that graph."""
    WHOLE_BATCH = "whole batch"
    """Each runs it on all samples, which is right but no faster than one process."""
    PER_REPLICA = "per replica"
    """Each runs it on its shard, and `tfdist.per_replica` corrects its losses and gradients."""

    def __str__(self) -> str:
        return self.value


class Reason(enum.Enum):
    """Why a step has its mode. A value completes the sentence "The step ..."."""

    ONE_REPLICA = "has only one replica"
    CUSTOM_LOOP = "is passed to strategy.run by the script"
    PIPELINE = "is that of a pipeline"
    LOSS_REDUCTION = "has a stated loss_reduction"
    STATED = "follows partition_steps"
    BUILT_IN = "has only built-in layers, and no custom step"
    GLOBAL_BATCH = "describes the global batch"

    LOCAL_STEPS = "takes local steps"
    PER_RANK_DATA = "reads per-rank data, which has no global batch"
    KFAC = "is trained by K-FAC"

    COLLECTIVES = "calls collectives itself"
    READS_RANK = "reads its rank"
    READS_REPLICA_ID = "reads its replica's id"
    LOCAL_CONSTANT = "has a constant for the per-replica batch size"
    REPLICA_COUNT = "computes with num_replicas_in_sync"
    KERAS_2_RNN = "has a recurrent layer of Keras 2"
    MAY_USE_REPLICAS = "may be written for replicas"
    FAILS = "fails on the global batch"

    EAGER = "runs eagerly"
    ONE_SAMPLE = "has only one sample"
    INDIVISIBLE = "cannot be divided"


class Caller(enum.Enum):
    """Who runs the step."""

    KERAS = enum.auto()
    """Keras's own `fit`, `evaluate`, `predict` or their `_on_batch` forms."""
    DATA_PARALLEL = enum.auto()
    """A function that is decorated with `tfdist.data_parallel`."""
    SCRIPT = enum.auto()
    """The script calls `strategy.run`, outside of those Keras methods."""
    SCRIPT_IN_KERAS = enum.auto()
    """The script calls `strategy.run` in a callback, or in its override of such a method."""


@dataclasses.dataclass(frozen=True)
class Facts:
    """What is known before a step is traced. All ranks have the same facts.

    Attributes:
        options: The arguments of `tfdist.distribute`. By default, `partition_steps` is True,
            `loss_reduction` is "auto", and the others that matter here are False.
        has_user_code: Whether the model has a subclassed layer or model, a `Lambda`, an operation
            outside of layers, or a custom step. Losses, metrics and optimizers do not count.
        is_per_sample_model: Whether it has neither that nor a custom activation or regularizer,
            and its layers all treat each sample alone. Dropout and batch normalization count as
            such, since they work on each shard unless an option says otherwise.
            Losses and metrics do not matter, except a custom loss with `reduction=None`.
        has_custom_optimizer: Whether it is a training step, and its optimizer overrides a method
            that may see gradients before they are reduced.
        is_eager: Whether the step is not traced, as with `run_eagerly=True`.
        is_local_step: Whether it is a training step under a sync policy such as `LocalSGD`.
        has_per_rank_data: Whether each rank has batches of its own: the dataset has
            `AutoShardPolicy.FILE` or `OFF`, or comes from `distribute_datasets_from_function`.
            With `shard_input`, there is still one global batch.
        trains_with_kfac: Whether it is a training step, and an optimizer is `KFAC`.
    """

    options: StepOptions
    caller: Caller = Caller.KERAS
    has_other_replicas: bool = True
    has_user_code: bool = False
    is_per_sample_model: bool = False
    has_custom_optimizer: bool = False
    is_eager: bool = False
    is_local_step: bool = False
    has_per_rank_data: bool = False
    trains_with_kfac: bool = False


@dataclasses.dataclass(frozen=True)
class Evidence:
    """What a step's code shows, mostly when it is traced on the global batch.

    With `partition_steps="always"`, the heuristics among these are not consulted, and stay False.
    The step then reads `num_replicas_in_sync` as 1, as in one process.

    Attributes:
        replica_calls: What the step itself has called: `all_reduce` or `all_gather`
            (`COLLECTIVES`), `strategy.rank` or `is_chief` (`READS_RANK`),
            `replica_id_in_sync_group` (`READS_REPLICA_ID`), or a K-FAC optimizer (`KFAC`).
        has_local_constant: A heuristic: a constant that equals the per-replica batch size meets the
            batch axis, and the script has multiplied by `num_replicas_in_sync` or the step fails
            at the global size.
        uses_replica_count: A heuristic: `num_replicas_in_sync` enters a tensor of the step. Using
            it only to compute the global batch size does not count.
        may_use_replicas: A heuristic for eager steps: the script has read `num_replicas_in_sync`
            anywhere, or the model's code mentions the replica API of `tf.distribute`.
        has_keras_2_rnn: A heuristic: it has a recurrent layer of Keras 2 on GPUs, and treats
            samples separately. Partitioning would keep TensorFlow from using cuDNN.
        error: What it has raised on the global batch; None if it has not failed.
        has_one_sample: Whether the global batch size, which `fit` is given, is 1.
        indivisible: Why the partitioner has given up, which is rare. An operation across samples,
            or one without a rule, is no such reason: its inputs are gathered.
    """

    replica_calls: frozenset[Reason] = frozenset()
    has_local_constant: bool = False
    uses_replica_count: bool = False
    may_use_replicas: bool = False
    has_keras_2_rnn: bool = False
    error: str | None = None
    has_one_sample: bool = False
    indivisible: str = ""


class Decision(NamedTuple):
    """A step's mode and its reason, with details for messages."""

    mode: Mode
    reason: Reason
    detail: str = ""

    @property
    def explanation(self) -> str:
        """Completes the sentence "The step ..."."""
        return f"{self.reason.value} ({self.detail})" if self.detail else self.reason.value


def decide(facts: Facts, evidence: Evidence | None = None) -> Decision:
    """Returns how a step runs.

    `StepRunner.run` first asks without evidence. If the answer is `PARTITIONED` or `WHOLE_BATCH`,
    `Partitioning` collects the evidence and asks again. It raises an error instead of running per
    replica if the user has ruled that out, by `tfdist.data_parallel` or `partition_steps="always"`.
    """
    if not facts.has_other_replicas:
        return Decision(Mode.DIRECT, Reason.ONE_REPLICA)
    if facts.caller is not Caller.DATA_PARALLEL:
        if reason := _why_direct(facts):
            return Decision(Mode.DIRECT, reason)
        if reason := _why_no_global_batch(facts):
            return Decision(Mode.PER_REPLICA, reason)

    evidence = evidence or Evidence()
    if reason := _why_written_for_replicas(evidence):
        return Decision(Mode.PER_REPLICA, reason)
    if evidence.error is not None:
        return Decision(Mode.PER_REPLICA, Reason.FAILS, evidence.error)

    if facts.is_eager:
        return Decision(Mode.WHOLE_BATCH, Reason.EAGER)
    if evidence.has_one_sample:
        return Decision(Mode.WHOLE_BATCH, Reason.ONE_SAMPLE)
    if evidence.indivisible:
        return Decision(Mode.WHOLE_BATCH, Reason.INDIVISIBLE, evidence.indivisible)
    if facts.options.partition_steps == "always":
        return Decision(Mode.PARTITIONED, Reason.STATED)
    return Decision(Mode.PARTITIONED, Reason.GLOBAL_BATCH)


def _why_direct(facts: Facts) -> Reason | None:
    """Returns why a step is right on shards as it is written, if it is."""
    options = facts.options
    if facts.caller is Caller.SCRIPT:
        return Reason.CUSTOM_LOOP
    if options.pipelined:
        return Reason.PIPELINE
    if options.loss_reduction != "auto":
        return Reason.LOSS_REDUCTION
    if not options.partition_steps:
        return None if facts.has_user_code else Reason.BUILT_IN
    if options.partition_steps == "always" or options.sync_batch_norm or options.global_randomness:
        return None
    return Reason.BUILT_IN if facts.is_per_sample_model and not facts.has_custom_optimizer else None


def _why_no_global_batch(facts: Facts) -> Reason | None:
    """Returns why a step must run on shards whatever its code is, if it must."""
    if not facts.options.partition_steps:
        return Reason.STATED
    if facts.caller is Caller.SCRIPT_IN_KERAS:
        return Reason.CUSTOM_LOOP
    if facts.is_local_step:
        return Reason.LOCAL_STEPS
    if facts.has_per_rank_data:
        return Reason.PER_RANK_DATA
    if facts.trains_with_kfac:
        return Reason.KFAC
    return None


def _why_written_for_replicas(evidence: Evidence) -> Reason | None:
    """Returns what shows that a step's code needs a replica's shard, if anything does."""
    for reason in Reason:
        if reason in evidence.replica_calls:
            return reason
    if evidence.has_local_constant:
        return Reason.LOCAL_CONSTANT
    if evidence.uses_replica_count:
        return Reason.REPLICA_COUNT
    if evidence.has_keras_2_rnn:
        return Reason.KERAS_2_RNN
    if evidence.may_use_replicas:
        return Reason.MAY_USE_REPLICAS
    return None

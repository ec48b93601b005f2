"""Decides how a step runs. `decide` holds the whole rule, and its first match wins."""

import dataclasses
import enum
from typing import NamedTuple

from tfdist.step.options import StepOptions


class Mode(enum.StrEnum):
    """How the replicas run a step."""

    DIRECT = "direct"
    """Each replica runs the step unchanged on its shard, and the gradients are all-reduced."""
    PARTITIONED = "partitioned"
    """The step is traced once on the global batch, and `tfdist.spmd` divides that graph."""
    WHOLE_BATCH = "whole batch"
    """Each replica runs the step on all samples: correct, but no faster than one process."""


class Reason(enum.Enum):
    """Why a step has its mode. A value completes the sentence "The step ..."."""

    ONE_REPLICA = "has only one replica"
    CUSTOM_LOOP = "is passed to strategy.run by the script"
    PIPELINE = "is that of a pipeline"
    LOSS_REDUCTION = "has a stated loss_reduction"
    STATED = "follows partition_steps"
    BUILT_IN = "has only built-in layers, and no custom step"
    GLOBAL_BATCH = "describes the global batch"

    NOT_PARTITIONED = "is run with partition_steps=False"
    LOCAL_STEPS = "takes local steps"
    PER_RANK_DATA = "reads per-rank data, which has no global batch"
    KFAC = "is trained by K-FAC"

    EAGER = "runs eagerly"
    ONE_SAMPLE = "has only one sample"
    INDIVISIBLE = "cannot be divided"


WITHOUT_GLOBAL_BATCH = frozenset(
    (Reason.NOT_PARTITIONED, Reason.LOCAL_STEPS, Reason.PER_RANK_DATA, Reason.KFAC)
)
"""A step that runs directly for such a reason must pass `tfdist.step.shard_check`."""


class Caller(enum.Enum):
    """Who runs the step."""

    KERAS = enum.auto()
    """Keras's own `fit`, `evaluate`, `predict` or their `_on_batch` forms."""
    DATA_PARALLEL = enum.auto()
    """A function that is decorated with `tfdist.data_parallel`."""
    SCRIPT = enum.auto()
    """The script calls `strategy.run`, perhaps in a callback or an override of such a method."""


@dataclasses.dataclass(frozen=True)
class Facts:
    """What is known before a step is traced. All ranks have the same facts.

    Attributes:
        options: The arguments of `tfdist.distribute`. By default, `partition_steps` is True,
            `loss_reduction` is "auto", and the others that matter here are False.
        is_per_sample_model: Whether the model has no code of the user's, and its layers all treat
            each sample alone. Dropout and batch normalization count as such, since they can work on
            each shard. Losses and metrics do not matter, except a custom loss with
            `reduction=None`.
        has_custom_optimizer: Whether it is a training step, and its optimizer overrides a method
            that may see gradients before they are reduced.
        syncs_batch_norm: Whether it has batch normalization that must use the global batch.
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
    is_per_sample_model: bool = False
    has_custom_optimizer: bool = False
    syncs_batch_norm: bool = False
    is_eager: bool = False
    is_local_step: bool = False
    has_per_rank_data: bool = False
    trains_with_kfac: bool = False


@dataclasses.dataclass(frozen=True)
class Evidence:
    """What the plan of a step shows, once it is traced on the global batch.

    Attributes:
        has_one_sample: Whether the global batch size, which `fit` is given, is 1.
        indivisible: Why the partitioner has given up, which is rare. An operation across samples,
            or one without a rule, is no such reason: its inputs are gathered.
    """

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

    `StepRunner.run` first asks without evidence. If the answer is `PARTITIONED`, `Partitioning`
    traces the step and asks again. No mode is chosen for what a step's code seems to mean: one that
    cannot describe the global batch is refused; see `tfdist.step.refusals`.
    """
    if not facts.has_other_replicas:
        return Decision(Mode.DIRECT, Reason.ONE_REPLICA)
    if facts.caller is not Caller.DATA_PARALLEL:
        if reason := _why_direct(facts) or _why_no_global_batch(facts):
            return Decision(Mode.DIRECT, reason)

    evidence = evidence or Evidence()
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
    """Returns why a step is correct on shards as it is written; None if that is not known."""
    options = facts.options
    if facts.caller is Caller.SCRIPT:
        return Reason.CUSTOM_LOOP
    if options.pipelined:
        return Reason.PIPELINE
    if options.loss_reduction != "auto":
        return Reason.LOSS_REDUCTION
    if options.partition_steps == "always" or options.global_randomness or facts.syncs_batch_norm:
        return None
    return Reason.BUILT_IN if facts.is_per_sample_model and not facts.has_custom_optimizer else None


def _why_no_global_batch(facts: Facts) -> Reason | None:
    """Returns why a step must run on shards whatever its code is; None if it need not."""
    if not facts.options.partition_steps:
        return Reason.NOT_PARTITIONED
    if facts.is_local_step:
        return Reason.LOCAL_STEPS
    if facts.has_per_rank_data:
        return Reason.PER_RANK_DATA
    if facts.trains_with_kfac:
        return Reason.KFAC
    return None

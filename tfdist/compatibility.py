"""The one table of features that cannot be combined, with the reason for each.

Components, optimizers and callbacks only say which features they are; none tests for another.
`python -m tfdist.compatibility` prints the table for docs/reference/compatibility.md.
"""

import enum
import sys
from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from tfdist.errors import IncompatibleFeaturesError


class Feature(enum.Enum):
    """A feature that a job may use. The value is the feature's name in messages and docs."""

    ACCUMULATION = "gradient accumulation"
    ASYNC_PIPELINE = "an asynchronous pipeline schedule"
    ASYNCHRONOUS = "`Asynchronous`"
    BACKGROUND_SYNC = "`fragments` or `BoundedStaleness`"
    COMPRESSION = "`compression`"
    CUSTOM_STEP = "a custom `train_step` or `compute_loss`"
    CUSTOM_SYNC = "a custom sync policy"
    CUSTOM_TRAIN_STEP = "a custom `train_step`"
    DGC = "`DGC`"
    DISTRIBUTED_DATASET = "a dataset that the script has distributed"
    EAGER = "eager execution of the step"
    ELASTIC = "elastic training"
    FEDERATED = "`FederatedAveraging`"
    FP16 = '`compression="fp16"`'
    GLOBAL_CLIPPING = "clipping by the global norm"
    GLOBAL_RANDOMNESS = "`global_randomness`"
    GLOBAL_SHARDING = "`shard_optimizer=True`"
    HOROVOD = "the Horovod backend"
    INPUT_SHARDING = "`shard_input`"
    JOINING = "a worker that joins a running job, as under `--max-np`"
    KERAS_2 = "Keras 2"
    KFAC = "`KFAC`"
    LOCAL_PIPELINE = "a pipeline within a process"
    LOCAL_WEIGHTS = "`LocalSGD`, `DiLoCo` or `FederatedAveraging`"
    LOSS_REDUCTION = '`loss_reduction="mean"` or `"sum"`'
    LOSS_SCALING = "loss scaling"
    NATIVE_ALL_REDUCE = '`algorithm="engine"`'
    NO_PARTITIONING = "`partition_steps=False`"
    ORDERED_BACKEND = "the MPI or TCP backend"
    OTHER_SHARD_GROUPS = "another value of `shard_optimizer`"
    PER_RANK_DATA = "a dataset with `AutoShardPolicy.FILE` or `OFF`"
    PER_STEP_CALLBACK = "a callback that needs the global loss or gradient of each step"
    PIPELINE = "a pipeline"
    PIPELINE_OVER_RANKS = "a pipeline over ranks"
    POWER_SGD = "`PowerSGD`"
    RANK_CLIENTS = "`FederatedAveraging` without `clients`"
    RANK_SYNC = '`sync` without `scope="hosts"`'
    REPLICATED_EMBEDDINGS = "`shard_embeddings=False`"
    SEVERAL_DEVICES = "several devices in a process"
    SHARDING = "`shard_optimizer`"
    STALE_GRADIENTS = "`BoundedStaleness`"
    STATED_PARTITIONING = '`partition_steps="always"`'
    STEP_STATE_CALLBACK = "a callback that saves or changes the training state within an epoch"
    SYNC = "`sync`"
    SYNC_BATCH_NORM = "`sync_batch_norm=True`"
    TIED_OVER_RANKS = "a weight that stages on different ranks share"
    WEIGHT_PREDICTION = '`schedule="spectrain"`'
    WEIGHT_SHARDING = "`shard_weights`"


Features: TypeAlias = Mapping[Feature, object]
"""The features in use, each with the value that an error shows for it.

A value that is None or False means "not in use".
"""


class Conflict(NamedTuple):
    """Features that cannot all be used at once."""

    features: tuple[Feature, ...]
    reason: str
    remedy: str

    @property
    def message(self) -> str:
        first, *others = (feature.value for feature in self.features)
        return f"Cannot combine {first} with {' and '.join(others)}: {self.reason}. {self.remedy}."


def _conflict(names: str, reason: str, remedy: str = "Remove one of them") -> Conflict:
    return Conflict(tuple(Feature[name] for name in names.split()), reason, remedy)


_MICROBATCHES = "stages see micro-batches, and not the global batch"
_LOCAL_STEPS = "a local step has no global batch"
_ANY_BATCH = "every rank must be able to read every whole batch"
_ON_SHARDS = "steps then run on each replica's samples alone"

ARGUMENT_CONFLICTS = (
    _conflict("SYNC_BATCH_NORM PIPELINE", _MICROBATCHES),
    _conflict("SYNC_BATCH_NORM SYNC", _LOCAL_STEPS),
    _conflict("GLOBAL_RANDOMNESS PIPELINE", _MICROBATCHES),
    _conflict("GLOBAL_RANDOMNESS SYNC", _LOCAL_STEPS),
    _conflict("GLOBAL_RANDOMNESS LOSS_REDUCTION", _ON_SHARDS),
    _conflict("GLOBAL_RANDOMNESS NO_PARTITIONING", _ON_SHARDS),
    _conflict("STATED_PARTITIONING PIPELINE", _MICROBATCHES),
    _conflict("STATED_PARTITIONING SYNC", _LOCAL_STEPS),
    _conflict("STATED_PARTITIONING LOSS_REDUCTION", _ON_SHARDS),
    _conflict(
        "WEIGHT_SHARDING OTHER_SHARD_GROUPS", "it shards the optimizer state over the same ranks"
    ),
    _conflict(
        "WEIGHT_SHARDING REPLICATED_EMBEDDINGS",
        "it always shards embedding tables; use `shard_optimizer`",
    ),
)
"""The conflicts that are refused before the ranks connect."""
CONFLICTS = (
    *ARGUMENT_CONFLICTS,
    _conflict("STATED_PARTITIONING PER_RANK_DATA", "such data has no global batch"),
    _conflict("STATED_PARTITIONING KFAC", "K-FAC reads the activations of each replica"),
    _conflict(
        "SHARDING RANK_SYNC", "ranks that share an optimizer state must take their steps together"
    ),
    _conflict(
        "GLOBAL_SHARDING SYNC",
        'only the ranks of a host take their steps together; use `shard_optimizer="hosts"`',
    ),
    _conflict("SHARDING DGC", "DGC needs a residual of full size on every rank"),
    _conflict(
        "WEIGHT_SHARDING SEVERAL_DEVICES", "shards belong to processes; start one for each device"
    ),
    _conflict(
        "WEIGHT_SHARDING EAGER",
        "gathers are scheduled in the traced graph; use `tf.function`, and not `run_eagerly`",
    ),
    _conflict(
        "WEIGHT_SHARDING LOCAL_PIPELINE",
        "gathers run in one order, so stages would take turns; use a pipeline over ranks",
    ),
    _conflict("WEIGHT_SHARDING SYNC", "ranks gather weights from each other in every step"),
    _conflict(
        "WEIGHT_SHARDING POWER_SGD",
        "PowerSGD needs a residual of full size on every rank; use `bf16` or `int8`",
    ),
    _conflict("WEIGHT_SHARDING DGC", "DGC needs a residual of full size on every rank"),
    _conflict(
        "WEIGHT_SHARDING KFAC",
        "K-FAC needs whole factors, which are larger than the weights; use `shard_optimizer`",
    ),
    _conflict("ELASTIC KERAS_2", "only the steps of Keras 3 can be repeated"),
    _conflict("ELASTIC NATIVE_ALL_REDUCE", "the backend's own all-reduce cannot be reconfigured"),
    _conflict("ELASTIC PIPELINE_OVER_RANKS", "the stages of a lost rank would be lost with it"),
    _conflict("ELASTIC ASYNC_PIPELINE", "a step cannot be repeated while later ones are in flight"),
    _conflict(
        "ELASTIC CUSTOM_SYNC", "tfdist cannot recover a custom policy's state from a lost rank"
    ),
    _conflict(
        "ELASTIC PER_RANK_DATA", "the other ranks must be able to read the samples of a lost one"
    ),
    _conflict(
        "ELASTIC INPUT_SHARDING", "the other ranks must be able to read the samples of a lost one"
    ),
    _conflict("INPUT_SHARDING SYNC", "ranks must agree on each batch; use `AutoShardPolicy.FILE`"),
    _conflict(
        "INPUT_SHARDING PIPELINE", "a pipeline divides batches itself; use `AutoShardPolicy.FILE`"
    ),
    _conflict(
        "SYNC POWER_SGD",
        "PowerSGD reuses the directions of the previous step; use `int8`, or longer rounds",
    ),
    _conflict(
        "SYNC PER_STEP_CALLBACK",
        "between synchronizations each rank has a loss and a gradient of its own",
    ),
    _conflict(
        "BACKGROUND_SYNC NATIVE_ALL_REDUCE ORDERED_BACKEND",
        "the backend's all-reduce cannot run concurrently with other collectives",
    ),
    _conflict("LOCAL_WEIGHTS DGC", "DGC communicates in every step"),
    _conflict("STALE_GRADIENTS DGC", "DGC communicates in every step"),
    _conflict(
        "STALE_GRADIENTS LOSS_SCALING FP16",
        "gradients are sent unscaled, and small ones would underflow; use `bf16`",
    ),
    _conflict(
        "STALE_GRADIENTS KFAC",
        "ranks would wait for each other to sum K-FAC's factors; use `LocalSGD`",
    ),
    _conflict(
        "FEDERATED KFAC",
        "K-FAC's factors are optimizer state, which is discarded after each client",
    ),
    _conflict(
        "ASYNCHRONOUS HOROVOD",
        "the server needs point-to-point messages, which the MPI and TCP backends have",
    ),
    _conflict("ASYNCHRONOUS KERAS_2", "only the loop of Keras 3 lets a rank skip a step"),
    _conflict(
        "ASYNCHRONOUS SEVERAL_DEVICES", "a worker is one device; start a process for each device"
    ),
    _conflict("ASYNCHRONOUS JOINING", "the server connects its workers when the job starts"),
    _conflict(
        "ASYNCHRONOUS EAGER",
        "only a traced step shows all that it writes; use `tf.function`, and not `run_eagerly`",
    ),
    _conflict("ASYNCHRONOUS PIPELINE", "each rank runs the whole model"),
    _conflict("ASYNCHRONOUS COMPRESSION", "compression applies to all-reduces, and there is none"),
    _conflict("ASYNCHRONOUS DGC", "DGC communicates in every step"),
    _conflict("ASYNCHRONOUS KFAC", "the server gets gradients, and not K-FAC's factors"),
    _conflict("ASYNCHRONOUS ACCUMULATION", "each batch makes one update; use a larger batch"),
    _conflict(
        "ASYNCHRONOUS CUSTOM_TRAIN_STEP",
        "the server applies the update, which a step cannot see or change; override `compute_loss`",
    ),
    _conflict("ASYNCHRONOUS PER_RANK_DATA", _ANY_BATCH),
    _conflict("ASYNCHRONOUS DISTRIBUTED_DATASET", _ANY_BATCH),
    _conflict(
        "ASYNCHRONOUS STEP_STATE_CALLBACK",
        "only the server has that state until the epoch ends",
        "To save at the end of each epoch, omit `every_steps` or `save_freq`; remove any other "
        "such callback",
    ),
    _conflict("PIPELINE CUSTOM_STEP", "a pipeline runs the forward and backward passes itself"),
    _conflict(
        "PIPELINE_OVER_RANKS HOROVOD",
        "stages need point-to-point messages, which the MPI and TCP backends have",
    ),
    _conflict(
        "RANK_CLIENTS PIPELINE_OVER_RANKS", "each rank is a client, whose samples must not leave it"
    ),
    _conflict(
        "PIPELINE_OVER_RANKS ASYNC_PIPELINE LOSS_SCALING",
        "stages have no common step at which to skip an update",
    ),
    _conflict(
        "ASYNC_PIPELINE GLOBAL_CLIPPING",
        "a stage updates before earlier ones have their gradients; use `clipnorm`",
    ),
    _conflict(
        "WEIGHT_PREDICTION DGC",
        'sparse updates do not repeat, and each rank has its own momentum; use `"stash"`',
    ),
    _conflict("TIED_OVER_RANKS DGC", "each stage would send different elements of it"),
    _conflict("POWER_SGD DGC", "both compress the same matrices"),
)


def check_compatible(*in_use: Features) -> None:
    """Checks the features in use against `CONFLICTS`, and raises for the first conflict found.

    Raises:
        IncompatibleFeaturesError: If features conflict. It names them and the reason.
    """
    values = {}
    for mapping in in_use:
        for feature, value in mapping.items():
            if value is not None and value is not False:
                values[feature] = value

    for conflict in CONFLICTS:
        if all(feature in values for feature in conflict.features):
            received = {feature.name.lower(): values[feature] for feature in conflict.features}
            raise IncompatibleFeaturesError(conflict.message, **received)


def markdown_table() -> str:
    """Returns the table for the docs."""
    lines = ["| feature | cannot be combined with | because |\n", "| --- | --- | --- |\n"]
    for features, reason, _ in CONFLICTS:
        first, *others = (feature.value for feature in features)
        lines.append(f"| {first} | {' and '.join(others)} | {reason} |\n")
    return "".join(lines)


if __name__ == "__main__":
    sys.stdout.write(markdown_table())

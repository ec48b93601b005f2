"""Supports steps that describe one replica's shard, as those written for `tf.distribute` do.

You can skip this package when you follow an ordinary `fit`. Other code uses only the names below,
which are of three kinds:

- Labels, such as `label_share`, annotate a tensor and change nothing.
- Corrections scale a replica's losses, gradients and metrics to those of one process. They need a
  `Corrector`, which exists only while `run_analyzed` runs a step in `Mode.PER_REPLICA`.
- Heuristics, such as `uses_replica_count`, recognize such a step for `tfdist.step.mode`.

Inside, start with `execution.py`, and then `dataflow`.
"""

from tfdist.per_replica.collectives import corrected_all_gather, corrected_all_reduce
from tfdist.per_replica.dataflow.assumptions import lacks_rule
from tfdist.per_replica.dataflow.corrector import (
    Corrector,
    current_corrector,
    declaring_per_sample,
    paused,
)
from tfdist.per_replica.dataflow.dependence import OVERRIDE
from tfdist.per_replica.dataflow.lookups import note_lookups_in_graph
from tfdist.per_replica.dataflow.sources import accesses_metric_state, declare_metric_state
from tfdist.per_replica.execution import corrected, run_analyzed
from tfdist.per_replica.heuristics.bytecode import (
    mentions,
    mentions_replicas,
    seems_written_for_replicas,
    uses_number,
)
from tfdist.per_replica.heuristics.graph_constants import has_local_constant, uses_replica_count
from tfdist.per_replica.heuristics.python_reads import recording_batch_size_reads
from tfdist.per_replica.heuristics.replica_count_reads import ReplicaCountReads, user_frame
from tfdist.per_replica.heuristics.stored_sizes import (
    building_for_global_batch,
    building_for_shard,
    warn_of_global_sizes,
)
from tfdist.per_replica.labels import (
    label_mean,
    label_reciprocal,
    label_replicated,
    label_samples,
    label_share,
    label_sum,
)
from tfdist.per_replica.layers import normalize_locally
from tfdist.per_replica.losses import average_loss, label_loss_count, loss_arguments
from tfdist.per_replica.metrics import metric_argument, metric_contribution

__all__ = [
    "OVERRIDE",
    "Corrector",
    "ReplicaCountReads",
    "accesses_metric_state",
    "average_loss",
    "building_for_global_batch",
    "building_for_shard",
    "corrected",
    "corrected_all_gather",
    "corrected_all_reduce",
    "current_corrector",
    "declare_metric_state",
    "declaring_per_sample",
    "has_local_constant",
    "label_loss_count",
    "label_mean",
    "label_reciprocal",
    "label_replicated",
    "label_samples",
    "label_share",
    "label_sum",
    "lacks_rule",
    "loss_arguments",
    "mentions",
    "mentions_replicas",
    "metric_argument",
    "metric_contribution",
    "normalize_locally",
    "note_lookups_in_graph",
    "paused",
    "recording_batch_size_reads",
    "run_analyzed",
    "seems_written_for_replicas",
    "user_frame",
    "uses_number",
    "uses_replica_count",
    "warn_of_global_sizes",
]

"""Mistakes of one line that give wrong results on CPUs with Keras 3, for `mutation.py`."""

from typing import NamedTuple


class Fault(NamedTuple):
    """A replacement in the source code.

    Attributes:
        file: The path from the repository's root.
        correct: Text inside a function's body that occurs exactly once in the file.
        wrong: What replaces it.
    """

    file: str
    correct: str
    wrong: str


FAULTS = {
    "statistics_ignore_shard_sizes": Fault(
        file="tfdist/step/outputs.py",
        correct="weights = context.shares()",
        wrong="weights = [1 / context.group.world.num_replicas] * len(variable.values)",
    ),
    "metric_total_added_again": Fault(
        file="tfdist/step/outputs.py",
        correct="variable.tfdist_total.assign(value)",
        wrong="variable.tfdist_total.assign_add(value)",
    ),
    "sparse_slices_always_merged": Fault(
        file="tfdist/comm/sparse.py",
        correct="SliceMerger(copies, by_index=merges)",
        wrong="SliceMerger(copies, by_index=True)",
    ),
    "hierarchical_shards_misordered": Fault(
        file="tfdist/comm/reducers/factory.py",
        correct="itertools.chain(*peers)",
        wrong="itertools.chain(*hosts)",
    ),
    "compression_error_counted_twice": Fault(
        file="tfdist/comm/reducers/compressed.py",
        correct="residual.assign(tf.where(",
        wrong="residual.assign_add(tf.where(",
    ),
    "loss_scale_count_not_reset": Fault(
        file="tfdist/mixed_precision.py",
        correct="count.assign(tf.where(grows, tf.zeros_like(steps), steps))",
        wrong="count.assign(steps)",
    ),
    "xla_drops_control_inputs": Fault(
        file="tfdist/xla/rewriting.py",
        correct='[] if node.op == "Const" else',
        wrong='[] if compiles or node.op == "Const" else',
    ),
    "lars_ratio_omits_decay": Fault(
        file="tfdist/optimizers/layer_adaptation.py",
        correct="g_norm + decay * w_norm + self.epsilon",
        wrong="g_norm + self.epsilon",
    ),
    "dgc_momentum_applied_twice": Fault(
        file="tfdist/optimizers/dgc_step.py",
        correct="with_momentum=not dgc.momentum_correction",
        wrong="with_momentum=True",
    ),
    "kfac_damping_ratio_inverted": Fault(
        file="tfdist/optimizers/kronecker/inverses.py",
        correct="input_mean / gradient_mean",
        wrong="gradient_mean / input_mean",
    ),
    "accumulation_skips_clipping": Fault(
        file="tfdist/integration/optimizers/accumulation.py",
        correct="means = optimizer._clip_gradients(means)",
        wrong="optimizer._clip_gradients(means)",
    ),
    "momentum_correction_inverted": Fault(
        file="callbacks/_parts/momentum_correction.py",
        correct="rate / self.rate",
        wrong="self.rate / rate",
    ),
    "input_shards_overlap": Fault(
        file="tfdist/data/datasets/sharded_map.py",
        correct="slice_batch(batch, start, start + end - first)",
        wrong="slice_batch(batch, 0, end - first)",
    ),
    "checkpoint_restores_chief_metrics": Fault(
        file="tfdist/state/metric_state.py",
        correct="state[group.rank, part]",
        wrong="state[0, part]",
    ),
    "elastic_retry_without_undo": Fault(
        file="tfdist/elastic/retry.py",
        correct="operation.undo()",
        wrong="pass",
    ),
    "optimizer_shard_drops_first_row": Fault(
        file="tfdist/sharding/optimizer_sharding.py",
        correct="tf.where(segments >= 0)",
        wrong="tf.where(segments > 0)",
    ),
    "weight_shard_mean_by_local_size": Fault(
        file="tfdist/sharding/weights/tensor_rules.py",
        correct="total / math.prod(value.shape)",
        wrong="total / tf.cast(tf.size(shard), total.dtype)",
    ),
    "spectrain_predicts_adam_backward": Fault(
        file="tfdist/pipeline/prediction.py",
        correct="return -rate * correction",
        wrong="return rate * correction",
    ),
    "sync_round_ignores_sample_counts": Fault(
        file="tfdist/sync/policies/averaging.py",
        correct="share * (start - first_copy(weight))",
        wrong="(start - first_copy(weight)) / self._group.global_world.size",
    ),
    "launcher_forgets_repeated_hosts": Fault(
        file="tfdist/cli/hosts.py",
        correct="+= slots or 1",
        wrong="= slots or 1",
    ),
}

"""Batches by a function, a signature by their shapes, values for each replica (tensorflow.org,
"Distributed input").
"""

import numpy as np
import tensorflow as tf


def train(strategy):
    rows = np.arange(48, dtype="float32").reshape(24, 2)

    def dataset_fn(context):
        size = context.get_per_replica_batch_size(8)
        dataset = tf.data.Dataset.from_tensor_slices(rows)
        return (
            dataset.shard(context.num_input_pipelines, context.input_pipeline_id)
            .batch(size)
            .prefetch(2)
        )

    by_function = strategy.distribute_datasets_from_function(dataset_fn)
    global_dataset = strategy.experimental_distribute_dataset(
        tf.data.Dataset.from_tensor_slices(rows).batch(8)
    )

    @tf.function(input_signature=[global_dataset.element_spec])
    def total(batch):
        return strategy.reduce("SUM", strategy.run(tf.reduce_sum, args=(batch,)), axis=None)

    @tf.function
    def of_function(batch):
        return strategy.reduce("SUM", strategy.run(tf.reduce_sum, args=(batch,)), axis=None)

    iterator = iter(global_dataset)
    totals = [float(total(iterator.get_next())) for _ in range(3)]
    numbers = strategy.experimental_distribute_values_from_function(
        lambda context: tf.ones([]) / context.num_replicas_in_sync
    )
    one = strategy.reduce("SUM", strategy.run(lambda x: x, args=(numbers,)), axis=None)
    mean = strategy.reduce(
        "MEAN", strategy.run(lambda x: x[:, 0], args=(next(iter(global_dataset)),)), axis=0
    )
    return [
        totals,
        sum(float(of_function(batch)) for batch in by_function),
        float(one),
        float(mean),
    ]

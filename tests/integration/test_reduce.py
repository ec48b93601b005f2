"""`reduce`, `gather` and their counterparts inside replicas give the same on every layout."""

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks

LAYOUTS = (Layout(1, 2), Layout(2, 1, "mpi"), Layout(2, 2, "horovod"))


def replica():
    return tf.cast(tf.distribute.get_replica_context().replica_id_in_sync_group, tf.int32)


def values():
    number = replica()
    return {
        "int64": tf.cast(number, tf.int64) + 1,
        "in a list": [tf.cast(number, tf.float64), tf.fill((2, 3), tf.cast(number, tf.float32))],
        "int32": number,
        "float16": tf.cast(number, tf.float16),
    }


def plain(structure):
    return tf.nest.map_structure(lambda tensor: np.asarray(tensor).tolist(), structure)


def check_reduce(strategy):
    count = strategy.num_replicas_in_sync
    actual = strategy.run(tf.function(values))
    numbers = range(count)
    total = sum(numbers)
    mean = sum(numbers) / count
    sums = {
        "int64": total + count,
        "in a list": [total, [[total] * 3] * 2],
        "int32": total,
        "float16": total,
    }
    assert plain(strategy.reduce("SUM", actual, axis=None)) == sums
    means = {
        "int64": mean + 1,
        "in a list": [mean, [[mean] * 3] * 2],
        "int32": mean,
        "float16": mean,
    }
    assert plain(strategy.reduce("MEAN", actual, axis=None)) == means
    matrix = actual["in a list"][1]
    assert plain(strategy.reduce("SUM", matrix, axis=0)) == [2 * total] * 3
    assert plain(strategy.reduce("MEAN", matrix, axis=0)) == [mean] * 3
    assert strategy.reduce("MEAN", 3.0, axis=None) == 3.0
    for other in (tf.constant(True), tf.constant("a")):
        with pytest.raises(TypeError, match=other.dtype.name):
            strategy.reduce(
                "SUM", strategy.run(tf.function(lambda other=other: tf.identity(other))), axis=None
            )


def check_gather(strategy):
    numbers = range(strategy.num_replicas_in_sync)

    def rows():
        """As many as the replica's number, and one."""
        word = "b" * 3 + tf.strings.as_string(replica())
        return {"numbers": tf.fill((replica() + 1, 2), replica()), "words": tf.fill((1,), word)}

    actual = strategy.gather(strategy.run(tf.function(rows)), axis=0)
    assert plain(actual) == {
        "numbers": [[number] * 2 for number in numbers for _ in range(number + 1)],
        "words": [f"bbb{number}".encode() for number in numbers],
    }
    assert plain(strategy.gather(strategy.run(tf.function(lambda: tf.constant([""]))), axis=0)) == [
        b""
    ] * len(numbers)
    beside = strategy.gather(strategy.run(tf.function(lambda: tf.fill((2, 1), replica()))), axis=1)
    assert plain(beside) == [list(numbers)] * 2


def check_samples_are_gathered_in_batch_order(strategy):
    rows = np.arange(26.0)[:, None]
    batches = strategy.experimental_distribute_dataset(
        tf.data.Dataset.from_tensor_slices(rows).batch(7)
    )
    actual = [
        strategy.gather(strategy.run(lambda batch: 2 * batch, (batch,)), axis=0).numpy()
        for batch in batches
    ]
    np.testing.assert_array_equal(np.concatenate(actual), 2 * rows)


def check_values_from_function(strategy):
    values = strategy.experimental_distribute_values_from_function(
        lambda context: tf.constant(context.replica_id_in_sync_group)
    )
    actual = strategy.gather(strategy.run(lambda value: value[None], (values,)), axis=0)
    assert plain(actual) == list(range(strategy.num_replicas_in_sync))


def check_collectives_inside_replicas(strategy):
    numbers = list(range(strategy.num_replicas_in_sync))

    def exchange():
        context = tf.distribute.get_replica_context()
        mine = {"int64": tf.cast(replica(), tf.int64), "float32": tf.cast(replica(), tf.float32)}
        gathered = context.all_gather({"rows": tf.fill((1, 2), replica())}, axis=0)
        return (
            context.all_reduce("SUM", mine),
            context.all_reduce("MEAN", mine["float32"]),
            gathered,
        )

    for local in range(len(strategy.devices)):
        sums, mean, gathered = tf.nest.map_structure(
            lambda value, local=local: strategy.experimental_local_results(value)[local],
            strategy.run(tf.function(exchange)),
        )
        assert plain(sums) == {"int64": sum(numbers), "float32": sum(numbers)}
        assert plain(mean) == sum(numbers) / len(numbers)
        assert plain(gathered) == {"rows": [[number] * 2 for number in numbers]}


def check_sync_on_read_variable(strategy):
    kind = {
        "synchronization": tf.VariableSynchronization.ON_READ,
        "aggregation": tf.VariableAggregation.SUM,
        "trainable": False,
    }
    with strategy.scope():
        variables = [tf.Variable(3.0, **kind), tf.Variable(3, **kind)]
    path = tf.train.Checkpoint(variables=variables).save("count")
    for variable in variables:
        assert int(variable) == 3
        variable.assign(7)
        assert int(variable) == 7
        strategy.run(
            tf.function(lambda variable=variable: variable.assign_add(tf.ones_like(variable)) * 0)
        )
        assert int(variable) == 7 + strategy.num_replicas_in_sync
    tf.train.Checkpoint(variables=variables).restore(path)
    assert [int(variable) for variable in variables] == [3, 3]


@pytest.mark.slow(except_for=["none-1x2"])
@on_ranks(*LAYOUTS)
def test_reduce_and_gather():
    check_reduce(tfdist.HierarchicalStrategy())
    check_gather(tfdist.HierarchicalStrategy())
    check_samples_are_gathered_in_batch_order(tfdist.HierarchicalStrategy())
    check_values_from_function(tfdist.HierarchicalStrategy())
    check_collectives_inside_replicas(tfdist.HierarchicalStrategy())
    check_sync_on_read_variable(tfdist.HierarchicalStrategy())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "horovod"))
def test_equal_all_gathers_stay_separate_in_graphs_that_differ_by_rank():
    """After a short last batch one rank alone has dynamic shapes, in which TensorFlow used to merge
    the two.
    """
    strategy = tfdist.HierarchicalStrategy()

    @tf.function(input_signature=[tf.TensorSpec([None if strategy.rank else 2])])
    def twice(x):
        return [strategy.extended.group.all_gather(x) for _ in range(2)]

    for gathered in twice(tf.fill([2], float(strategy.rank))):
        assert gathered.numpy().tolist() == [0, 0, 1, 1]

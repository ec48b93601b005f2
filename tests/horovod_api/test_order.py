"""The order of collectives that one rank traces, that are nested, or that are on other threads."""

import concurrent.futures

import pytest
import tensorflow as tf

import tfdist.horovod.tensorflow as hvd
from tests.horovod_api import parts
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist.errors import UsageError

TWO = Layout(2, 1, "tensorflow")


@pytest.mark.slow(except_for=["tensorflow-2x1"])
@on_ranks(TWO, Layout(3, 1, "mpi"), Layout(2, 1, "horovod"))
def test_one_rank_may_trace_the_first_collective_of_each_kind():
    hvd.init()
    middle = (hvd.size() - 1) / 2
    average = tf.function(lambda value: hvd.allreduce(value))
    if hvd.rank() == 0:
        average.get_concrete_function(tf.TensorSpec([]))
    assert hvd.broadcast_object(hvd.rank(), 1) == 1

    weight = tf.Variable(1.0)

    @tf.function
    def compressed():
        with tf.GradientTape() as tape:
            loss = weight * hvd.rank()
        tape = hvd.DistributedGradientTape(tape, compression=hvd.Compression.fp16)
        return tape.gradient(loss, weight)

    if hvd.rank() == 1:
        compressed.get_concrete_function()
    assert average(tf.constant(float(hvd.rank()))) == middle
    assert compressed() == middle


@on_ranks(TWO)
def test_a_rank_may_trace_while_the_others_end():
    hvd.init()
    if hvd.rank() == 0:
        traced = tf.function(hvd.allreduce).get_concrete_function(tf.TensorSpec([2]))
        assert traced.output_shapes == [2]


@pytest.mark.every_stack
@on_ranks(TWO)
def test_collectives_of_other_threads_raise_at_once():
    hvd.init()
    total = tf.function(lambda value: hvd.allreduce(value, op=hvd.Sum))
    outer = tf.function(lambda value: total(value))
    one = tf.ones([])
    concrete = tf.function(lambda value: hvd.allreduce(value)).get_concrete_function(one)
    sometimes = tf.function(lambda value, shares: hvd.allreduce(value) if shares else value)
    assert total(one) == outer(one) == 2 * sometimes(one, True)
    assert list(tf.data.Dataset.from_tensors(one).map(lambda value: sometimes(value, False))) == [1]
    with concurrent.futures.ThreadPoolExecutor(1, "second") as pool:
        for call in (hvd.allreduce, hvd.allgather_object, total, outer, concrete):
            with refused(UsageError, thread="second_0"):
                pool.submit(call, one).result()
        assert pool.submit(tf.function(lambda: hvd.rank_op())).result() == hvd.rank()
    for call in (lambda value: hvd.allreduce(value), lambda value: total(value)):
        with refused(UsageError, thread="tf.data"):
            tf.data.Dataset.from_tensors(one).map(call)

    def batches():
        for batch in parts.batches(parts.samples(0)):
            yield hvd.broadcast_object(batch)

    spec = parts.batches(parts.samples(0)).element_spec
    data = tf.data.Dataset.from_generator(batches, output_signature=spec).prefetch(2)
    with pytest.raises(tf.errors.OpError, match="Only the thread that called `hvd.init`"):
        list(data)
    assert total(one) == 2


@on_ranks(TWO)
def test_a_script_may_run_wholly_on_another_thread():
    hvd.init()
    hvd.shutdown()

    def train():
        hvd.init()
        return float(hvd.allreduce(float(hvd.rank())))

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        assert pool.submit(train).result() == 0.5


@pytest.mark.every_stack
@on_ranks(TWO)
def test_a_function_may_loop_over_a_dataset():
    hvd.init()

    @tf.function
    def epoch(dataset):
        total = 0.0
        for value in dataset:
            total += hvd.allreduce(value * hvd.rank())
        return total

    assert epoch(tf.data.Dataset.from_tensor_slices([2.0, 4.0])) == 3


@pytest.mark.every_stack
@on_ranks(TWO)
def test_the_gradients_of_nested_functions_keep_their_order():
    hvd.init()
    average = tf.function(lambda value: hvd.allreduce(value))

    @tf.function(autograph=False)
    def weighted(values, is_taken):
        last = tf.cond(is_taken, lambda: average(values[3]), lambda: values[3])
        return average(values[0]) + 2 * average(values[1]) + 3 * hvd.allreduce(values[2]) + 4 * last

    values = [tf.Variable(1.0) for _ in range(4)]
    for _ in range(50):
        with tf.GradientTape() as tape:
            loss = (1 + 2 * hvd.rank()) * weighted(values, tf.constant(True))
        assert tape.gradient(loss, values) == [2, 4, 6, 8]

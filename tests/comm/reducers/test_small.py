import numpy as np
import pytest
import tensorflow as tf

from tests.support.comm.executor import Doubling, FakeCoordinator
from tests.support.harness import Layout, on_ranks
from tests.support.training import mlp, some_data
from tfdist.comm.executor import Executor
from tfdist.comm.reducers.native import NativeReducer
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.reducers.small import SmallReducer


class Recording(Doubling):
    """Records the sizes of small all-reduces."""

    def __init__(self):
        super().__init__()
        self.small = []

    def all_reduce_small(self, tensor, name):
        self.small.append(tensor.shape.num_elements())
        return 2 * tensor


@pytest.fixture
def backend():
    return Recording()


def create_executor(backend, compressed=None):
    exact = NativeReducer(backend, packed=False)
    return Executor(
        backend,
        FakeCoordinator(),
        2**20,
        exact,
        compressed or exact,
        small_reducer=SmallReducer(backend),
    )


@pytest.mark.slow
@pytest.mark.parametrize("graph", [False, True])
def test_a_few_numbers_are_one_message(backend, graph):
    executor = create_executor(backend)
    values = [
        [tf.reshape(tf.range(6.0), [2, 3])] * 2,
        [tf.constant(1.0)] * 2,
        [tf.ones([4, 1])] * 2,
    ]
    matrix, number, column = (tf.function(executor.all_reduce) if graph else executor.all_reduce)(
        values
    )
    np.testing.assert_array_equal(matrix, 4 * np.arange(6).reshape(2, 3))
    assert (float(number), column.numpy().tolist()) == (4, [[4]] * 4)
    assert (backend.small, backend.buckets) == ([11], [])


def test_large_or_compressed_values_use_the_other_reducers(backend):
    create_executor(backend).all_reduce([[tf.ones(10_000)], [tf.ones(1)]])
    create_executor(backend, compressed=NativeReducer(backend, packed=False)).all_reduce(
        [[tf.ones(5000)]], ReducerState()
    )
    assert backend.small == []


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_step_of_a_small_model_is_a_barrier_and_one_message():
    import keras

    import tfdist

    strategy = tfdist.HierarchicalStrategy()
    sent = []
    for control in (
        strategy._coordinator._control,
        strategy.extended.group._executor._backend.control,
    ):
        plain = control.all_reduce_array
        control.all_reduce_array = lambda array, plain=plain: (
            sent.append(array.dtype.name) or plain(array)
        )
    with strategy.scope():
        model = mlp()
        model.compile(keras.optimizers.SGD(0.1), "binary_crossentropy")
    data = tf.data.Dataset.from_tensor_slices(some_data()).repeat().batch(8)
    model.fit(data, steps_per_epoch=2, shuffle=False, verbose=0)
    counts = []
    for steps in (3, 8):
        sent.clear()
        model.fit(data, steps_per_epoch=steps, shuffle=False, verbose=0)
        counts.append((sent.count("int64"), sent.count("float32")))
    assert np.diff(counts, axis=0).tolist() == [[5, 5]]

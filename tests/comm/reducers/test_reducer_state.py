import pytest
import tensorflow as tf

from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.state.compression_state import CompressionState


@pytest.mark.slow
def test_residuals_follow_the_loss_scale():
    state = ReducerState()
    residuals = {
        number: state.within(number).variable(
            "residual", lambda: tf.constant([8.0]), is_residual=True
        )
        for number in ("1", "10")
    }
    basis = state.within("1").variable("basis", lambda: tf.constant([8.0]))
    for factor in (0.5, 1.0, 0.5):
        tf.function(state.within("1").rescale)(tf.constant(factor))
    assert [float(value[0]) for value in (residuals["1"], residuals["10"], basis)] == [2, 8, 8]


def test_each_model_of_a_custom_training_loop_has_its_own_state():
    state = CompressionState(group=None)
    variables = [tf.Variable(0.0), tf.Variable(0.0)]
    first, second = map(state.current, variables)
    assert first is state.current(variables[0]) is not second

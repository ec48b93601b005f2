import tensorflow as tf

from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.state.compression_state import CompressionState


def test_what_was_not_sent_follows_the_scale_of_the_loss():
    kept = ReducerState()
    rests = {number: kept.within(number).variable("rest", lambda: tf.constant([8.0]), is_rest=True) for number in ("1", "10")}
    basis = kept.within("1").variable("basis", lambda: tf.constant([8.0]))
    for factor in (0.5, 1.0, 0.5):
        tf.function(kept.within("1").rescale)(tf.constant(factor))
    assert [float(value[0]) for value in (rests["1"], rests["10"], basis)] == [2, 8, 8]


def test_models_of_loops_have_their_own():
    kept, variables = CompressionState(), [tf.Variable(0.0), tf.Variable(0.0)]
    first, second = map(kept.now, variables)
    assert first is kept.now(variables[0]) is not second

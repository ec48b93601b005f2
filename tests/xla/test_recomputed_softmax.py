"""A cut stores attention's half-precision scores, and not its float32 probabilities."""

from types import SimpleNamespace

import tensorflow as tf

from tfdist.xla.recomputation import repeated_operations


def test_a_later_segment_repeats_the_softmax():
    @tf.function(input_signature=[tf.TensorSpec([8, 8], tf.bfloat16)], autograph=False)
    def attend(x):
        return tf.square(tf.nn.softmax(tf.cast(x @ x, tf.float32)))

    graph = attend.get_concrete_function().graph
    ops = [op for op in graph.get_operations() if op.type not in ("Identity", "Placeholder")]
    placed = [SimpleNamespace(op=op, device="", bodies=()) for op in ops]
    whole = SimpleNamespace(graph=graph, operations=ops)
    repeated = repeated_operations(whole, placed[-1:], placed[:-1])
    assert [each.op.type for each in repeated] == ["Cast", "Softmax"]

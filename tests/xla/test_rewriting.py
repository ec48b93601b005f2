"""Cutting a graph into compiled segments keeps its meaning."""

import pytest
import tensorflow as tf

from tfdist.xla.compiler import run_compiled


@pytest.mark.essential
def test_reads_and_writes_keep_their_order():
    variable = tf.Variable(1.0)

    def step():
        # Only control dependencies order these operations.
        values = []
        for number in range(2, 6):
            values.append(variable.read_value())
            variable.assign(tf.sqrt(float(number**2)), read_value=False)
        return tf.stack(values[::-1]) * 10

    compiled = tf.function(
        lambda: run_compiled(step, ["CPU:0"], True, pytest.fail), autograph=False
    )
    assert compiled().numpy().tolist() == [40, 30, 20, 10]
    assert variable.numpy() == 5

"""An error of the input pipeline names its batch."""

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_an_error_of_validation_is_explained_once():
    tfdist.distribute()
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")

    def batches(texts):
        numbers = tf.data.Dataset.from_tensor_slices(texts).map(tf.strings.to_number)
        return numbers.map(lambda x: (x[None], x[None])).batch(2)

    validation = batches(["1", "2", "3", "four"])
    with pytest.raises(tf.errors.InvalidArgumentError) as raised:
        model.fit(batches(["1", "2"]), validation_data=validation, shuffle=False, verbose=0)
    assert raised.value.message.count("cannot read batch") == 1

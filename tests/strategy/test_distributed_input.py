"""Keras's methods check the model and the ranks also if the script has distributed their input."""

import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.training import mlp, some_data
from tfdist.errors import RankMismatchError


@pytest.mark.versioned
@on_ranks(Layout(2, 1, "tensorflow"))
def test_ranks_with_different_losses_are_refused():
    strategy = tfdist.distribute()
    data = tf.data.Dataset.from_tensor_slices(some_data()).batch(12)
    own = data.shard(2, strategy.rank)
    inputs = (
        strategy.experimental_distribute_dataset(data),
        strategy.distribute_datasets_from_function(lambda context: own),
    )
    for distributed in inputs:
        model = mlp()
        model.compile("sgd", ("mse", "mae")[strategy.rank])
        for method in (model.fit, model.evaluate):
            with pytest.raises(RankMismatchError, match="same settings"):
                method(distributed, verbose=0)

"""Compression residuals of earlier releases are found, although they ran other all-reduces."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.comm.reducers.reducers import place_ranks
from tests.support.harness import Layout, on_ranks
from tests.support.training import dense
from tfdist.comm.reducers.reducer_state import ReducerState


def test_saved_scopes_are_matched_to_exchanges_in_order():
    state = ReducerState()
    saved = {"1/error": [1.0], "1/of another layout": [9.0], "4/error": [2.0]}
    state.restore({name: np.array(value, "float32") for name, value in saved.items()})

    restored = []
    for exchange in (0, 1):
        state.renumber_saved(exchange)
        restored += list(
            state.within(str(exchange)).variable("error", lambda: tf.zeros([1])).numpy()
        )
    assert restored == [1.0, 2.0]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_step_on_shards_with_synchronized_batch_normalization_finds_its_residuals():
    with pytest.MonkeyPatch.context() as monkeypatch:
        place_ranks(monkeypatch, per_host=1)
        strategy = tfdist.HierarchicalStrategy(
            compression="int8", sync_batch_norm=True, partition_steps=False
        )
    compression = strategy.extended.runner.compression_state
    x = np.random.default_rng(0).normal(size=(8, 64)).astype("float32")

    def residuals_after_a_step(saved):
        with strategy.scope():
            layers = [keras.layers.BatchNormalization(), dense(64, 1)]
            model = keras.Sequential([keras.Input((64,)), *layers])
            model.compile("sgd", "mse")
            state = compression.of_model(model)
            state.restore(saved)
            model.fit(x, x, shuffle=False, verbose=0)
        return {name: variable.value.numpy() for name, variable in state.variables.items()}

    saved = residuals_after_a_step({})
    assert any(value.any() for value in saved.values())
    # Release 1.4.0 ran more all-reduces before that of the gradients.
    parts = {name: name.partition("/") for name in saved}
    older = {f"{int(number) + 4}/{rest}": saved[name] for name, (number, _, rest) in parts.items()}
    np.testing.assert_equal(residuals_after_a_step(older), residuals_after_a_step(saved))

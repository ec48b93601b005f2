"""Compression residuals of release 1.1.0 are found, although its steps ran other all-reduces."""

import numpy as np
import tensorflow as tf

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

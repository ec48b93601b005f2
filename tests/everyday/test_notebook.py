"""tfdist in a real Jupyter kernel."""

import psutil
import pytest

from tests.support.notebook import check_notebook, kernel

TRAIN = """
import keras, numpy as np, tfdist

class Flip(keras.layers.Layer):
    def call(self, x):
        return -x

def train(epochs):
    tfdist.distribute()
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1), Flip()])
    model.compile("sgd", "mse")
    started = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda epoch, _: epoch == 1 and print("INTERRUPT")
    )
    model.fit(np.ones((8, 1)), np.ones((8, 1)), epochs=epochs, callbacks=[started], verbose=0)
    return model
"""


@pytest.mark.slow
def test_the_example_runs_twice_and_continues_after_an_interrupt(tmp_path):
    with kernel(tmp_path) as run:
        check_notebook(run)


@pytest.mark.slow
def test_an_interrupted_run_leaves_no_rank_and_can_be_repeated(tmp_path):
    with kernel(tmp_path) as run:
        run(TRAIN)
        run("tfdist.run(train, 10**6)", error="KeyboardInterrupt")
        process = psutil.Process(int(run("import os; print(os.getpid())")))
        assert process.children(recursive=True) == []
        run("assert type(tfdist.run(train, 1)[0].layers[1]) is Flip")

"""Another rank takes over the reading of Python input when rank 0 is lost."""

import keras
import numpy as np
import pytest

import tfdist
from tests.support.data.counting import counting_model, IDS
from tests.support.data.python_inputs import Shuffled, shuffled_batches, STEPS
from tests.support.elastic.fit import Death, Slow
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tfdist.errors import UnsupportedError

pytestmark = pytest.mark.slow
loses_rank_0 = on_ranks(Layout(3, 1, "tensorflow", lost=(0,)))


def check_each_sample_once_per_epoch(data, callbacks, epochs=4):
    model = counting_model()

    def check(epoch, logs):
        np.testing.assert_array_equal(model.get_weights()[0][:IDS, 0], epoch + 1)

    callbacks = [*callbacks, keras.callbacks.LambdaCallback(on_epoch_end=check)]
    model.fit(
        data, epochs=epochs, steps_per_epoch=STEPS, callbacks=callbacks, shuffle=False, verbose=0
    )
    np.testing.assert_array_equal(model.get_weights()[0][:IDS, 0], epochs)


def death_of_rank_0(step):
    return Death(step, "callback" if this_rank() == 0 else "never")


@loses_rank_0
def test_a_generator_that_shuffles_with_the_global_generator():
    strategy = tfdist.distribute()
    check_each_sample_once_per_epoch(shuffled_batches(np.random), [death_of_rank_0(STEPS + 3)])
    assert strategy.size == 2


@loses_rank_0
def test_a_pydataset_that_shuffles_after_each_epoch():
    strategy = tfdist.distribute()
    check_each_sample_once_per_epoch(Shuffled(), [death_of_rank_0(2 * STEPS + 3)])
    assert strategy.size == 2


@on_ranks(Layout(3, 1, "tensorflow", lost=(1,)))
def test_an_unseeded_generator_survives_the_loss_of_another_rank():
    strategy = tfdist.distribute()
    death = Death(STEPS + 3, "callback" if this_rank() == 1 else "never")
    check_each_sample_once_per_epoch(shuffled_batches(), [death])
    assert strategy.size == 2


@loses_rank_0
def test_an_order_that_is_lost_with_rank_0_stops_the_job():
    tfdist.distribute()
    with pytest.raises(UnsupportedError, match="takes its place reads other samples"):
        check_each_sample_once_per_epoch(shuffled_batches(), [death_of_rank_0(STEPS + 3)])


@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_a_worker_joins_an_unseeded_generator():
    strategy = tfdist.distribute()
    check_each_sample_once_per_epoch(shuffled_batches(), [Slow(2)], epochs=20)
    assert strategy.size == 2

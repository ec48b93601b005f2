"""What varies on hardware: when a stream runs its work, and the order in which a kernel adds."""

import contextlib
import dataclasses
import logging
import threading
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.gpu.cases import CASES
from tests.gpu.emulator import control
from tests.gpu.launch import needs_emulator, on_gpus
from tests.gpu.training import (
    assert_close,
    assert_equal_replicas,
    distribute,
    replica_weights,
    train,
)
from tests.support.gpu.features import layout_of, reference_values
from tests.support.rank import this_rank

pytestmark = needs_emulator


def train_with_delays(name, layout, mode):
    """Each gradient is a bucket of its own, so that many collectives could overtake each other."""
    case = dataclasses.replace(
        CASES[name], strategy=lambda tfdist: CASES[name].strategy(tfdist) | {"fusion_bytes": 0}
    )
    tfdist = distribute(case, layout)
    control.set_jitter(2000 * (1 + this_rank()))
    return train(case, tfdist, jit_compile=mode == "xla")


@pytest.mark.parametrize(
    ("name", "layout", "mode"),
    [
        ("embeddings", layout_of("2x2"), "graph"),
        ("sync_batch_norm", layout_of("2x2"), "xla"),
        ("sync_batch_norm", layout_of("3x1"), "xla"),
        ("hierarchical_hosts", layout_of("4x1"), "graph"),
        ("shard_weights", layout_of("2x1"), "graph"),
        ("hierarchical_lars", layout_of("2x2", "horovod"), "graph"),
    ],
    ids=str,
)
def test_random_delays_neither_deadlock_nor_change_the_result(name, layout, mode):
    results = on_gpus(layout, train_with_delays, name, layout, mode)
    for result in results:
        assert_close(result.values, reference_values(name), CASES[name].tolerance)
    assert_equal_replicas([replica for result in results for replica in result.replicas])


def train_with_own_rounding(name, layout):
    """Returns the replicas' weights after the last step and after `fit`, and what was logged."""
    tfdist = distribute(CASES[name], layout)
    control.set_rounding(1)  # each GPU derives an order of its own
    logging.basicConfig()
    observer = keras.callbacks.Callback()
    with mock.patch.object(logging.getLogger("tfdist.state.initial_values"), "info") as info:
        result = train(CASES[name], tfdist, callbacks=[observer])
    return (
        result.replicas,
        replica_weights(observer.model),
        [call.args[0] for call in info.call_args_list],
    )


def test_dense_gradients_keep_replicas_equal_whatever_their_rounding():
    results = on_gpus(layout_of("2x2"), train_with_own_rounding, "adamw", layout_of("2x2"))
    assert_equal_replicas([replica for replicas, _, _ in results for replica in replicas])
    assert results[0][2] == []


@pytest.mark.parametrize("layout", [layout_of("1x2"), layout_of("2x1")], ids=str)
def test_weights_that_drift_apart_are_reported_and_made_equal(layout):
    """Each replica adds the slices of a sparse gradient to its own optimizer state, by atomic
    additions.
    """
    results = on_gpus(layout, train_with_own_rounding, "embeddings", layout)
    drifted = [replica for replicas, _, _ in results for replica in replicas]
    assert 0 < np.ptp(drifted, axis=0).max() < 1e-5
    assert_equal_replicas([replica for _, replicas, _ in results for replica in replicas])
    assert any("continue with" in message for message in results[0][2])


def train_while_other_data_ends(name, layout):
    """Reading ahead finds the end of the data during an epoch's last step; here, all the time."""
    from tfdist.data.datasets.iterator import ReadAhead

    tfdist = distribute(CASES[name], layout)
    read = ReadAhead(iter(tf.data.Dataset.range(0)), ["GPU:0"], has_fingerprint=False)
    is_done = threading.Event()

    def read_to_the_end():
        while not is_done.wait(0.002):
            with contextlib.suppress(tf.errors.OutOfRangeError):
                read()

    thread = threading.Thread(target=read_to_the_end)
    thread.start()
    try:
        return train(CASES[name], tfdist).values
    finally:
        is_done.set()
        thread.join()


def test_the_end_of_the_data_in_a_background_thread_drops_no_step():
    layout = layout_of("2x2")
    for values in on_gpus(layout, train_while_other_data_ends, "accumulation", layout):
        assert_close(values, reference_values("accumulation"), CASES["accumulation"].tolerance)

"""Preemption, checkpoints and elastic jobs on GPUs."""

import dataclasses
import os
import signal
import time
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.gpu import tracing
from tests.gpu.cases import Case, CASES, options
from tests.gpu.launch import in_plain_process, on_cpus, on_gpus
from tests.gpu.training import (
    assert_close,
    BATCH,
    create_data,
    create_model,
    distribute,
    flatten,
    train,
)
from tests.support.gpu.features import assert_gradients_stay_on_gpus, layout_of, reference_values
from tests.support.harness import Layout, skip_unless_installed
from tests.support.rank import this_rank


def signal_before_step(rank, step, number):
    def send(batch, logs):
        if this_rank() == rank and batch == step:
            os.kill(os.getpid(), number)

    return keras.callbacks.LambdaCallback(on_train_batch_begin=send)


def train_until_preempted(name, layout, folder):
    tfdist = distribute(CASES[name], layout)
    callbacks = [
        tfdist.callbacks.CheckpointAndResume(folder),
        signal_before_step(layout.processes - 1, 1, signal.SIGTERM),
    ]
    with pytest.raises(SystemExit, match="75"):
        train(CASES[name], tfdist, jit_compile=True, callbacks=callbacks)


def resume_and_save(name, layout, folder):
    tfdist = distribute(CASES[name], layout)
    steps = []
    counter = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: steps.append(batch)
    )
    result = train(
        CASES[name], tfdist, callbacks=[tfdist.callbacks.CheckpointAndResume(folder), counter]
    )
    assert steps[0] > 0
    counter.model.save("model.keras")
    for loaded, trained in zip(
        keras.saving.load_model("model.keras", compile=False).get_weights(),
        counter.model.get_weights(),
    ):
        np.testing.assert_array_equal(loaded, trained)
    return result.values


@pytest.mark.parametrize(
    ("name", "before", "after"),
    [
        ("shard_optimizer", layout_of("2x1", "mpi"), layout_of("1x2")),
        ("float16", layout_of("1x2"), layout_of("2x1")),
        ("int8", layout_of("2x1"), layout_of("2x1")),
    ],
    ids=str,
)
def test_a_preempted_job_resumes_to_the_undisturbed_result(name, before, after, tmp_path):
    on_gpus(before, train_until_preempted, name, before, tmp_path)
    for values in on_gpus(after, resume_and_save, name, after, tmp_path):
        assert_close(values, reference_values(name, after), CASES[name].tolerance)


def train_and_lose_a_rank(name, layout, communicator, mode):
    options = {"communicator": communicator}
    case = dataclasses.replace(
        CASES[name], strategy=lambda tfdist: CASES[name].strategy(tfdist) | options, uses_host=True
    )
    tfdist = distribute(case, layout)
    killer = signal_before_step(1, 2, signal.SIGKILL)
    strategy = tf.distribute.get_strategy()
    group = strategy.extended.group
    with mock.patch.object(group, "reconfigure", wraps=group.reconfigure) as reconfigure:
        values, _, steps = train(case, tfdist, jit_compile=mode == "xla", callbacks=[killer])
    if (name, mode) == ("plain", "xla"):
        # Before the loss, the step was precompiled for the largest and smallest shard of two ranks.
        sizes = [call.args[0].size for call in reconfigure.call_args_list]
        assert sizes == [2, 3, 2, 3, 2], sizes
        if tracing.is_traced():
            assert_gradients_stay_on_gpus(CASES[name], steps)
    assert strategy.size == layout.processes - 1
    assert ("Horovod's collectives (NCCL)" in strategy.gradient_path) == (communicator == "auto")
    return values


@pytest.mark.parametrize(
    ("name", "processes", "devices", "communicator", "mode"),
    [
        ("adamw", 3, 1, "auto", "xla"),
        ("plain", 3, 1, "auto", "xla"),
        ("adamw", 2, 2, "tcp", "graph"),
        ("shard_optimizer", 2, 1, "auto", "graph"),
        ("shard_weights", 2, 1, "tcp", "xla"),
        ("accumulation", 2, 1, "auto", "graph"),
        ("gpipe", 2, 2, "tcp", "graph"),
        ("local_sgd", 2, 1, "auto", "graph"),
        ("int8", 2, 1, "auto", "graph"),
    ],
)
def test_an_elastic_job_survives_a_lost_rank(name, processes, devices, communicator, mode):
    if communicator == "auto":
        skip_unless_installed("horovod")
    layout = Layout(processes, devices, "tensorflow", lost=(1,))
    results = on_gpus(layout, train_and_lose_a_rank, name, layout, communicator, mode)
    if CASES[name].on_two_hosts:  # local steps and residuals are lost with their rank
        expected = on_cpus(layout, train_and_lose_a_rank, name, layout, "tcp", "graph")[0]
    else:
        expected = reference_values(name)
    for values in results:
        assert_close(values, expected, CASES[name].tolerance)


class WaitForSecondRank(keras.callbacks.Callback):
    def on_train_batch_begin(self, batch, logs=None):
        if self.model.distribute_strategy.size == 1:
            time.sleep(1)


def train_long(layout=None, communicator=None):
    """Returns the change of the weights; a job starts with one rank, and another joins it."""
    case = Case(options(communicator=communicator), uses_host=True)
    callbacks = []
    if layout is not None:
        distribute(case, layout)
        callbacks.append(WaitForSecondRank())
    model, initial = create_model(case)
    model.fit(*create_data(case), BATCH, 10, verbose=0, callbacks=callbacks, shuffle=False)
    if layout is not None:
        assert model.distribute_strategy.size == 2
    return {"change of weights": flatten(model.get_weights()) - initial}


@pytest.mark.parametrize("communicator", ["tcp", "horovod"])
def test_a_rank_joins_an_elastic_job(communicator):
    skip_unless_installed(communicator)
    layout = Layout(1, 1, "tensorflow", most=2)
    expected = in_plain_process(train_long)
    for values in on_gpus(layout, train_long, layout, communicator):
        assert_close(values, expected, Case.tolerance)

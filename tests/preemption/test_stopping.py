"""`stop_training` and SIGINT on some or all ranks."""

import os
import signal
import threading
import time
from unittest import mock

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.preemption.stopping import (
    assert_same_on_all_ranks,
    at,
    BATCH_END,
    batches,
    check_each_hook,
    compiled,
    fit,
    layers,
    STEPS,
    steps_of,
    stop,
)
from tests.support.references import plain_reference
from tfdist.pipeline import PipelineModel
from tfdist.preemption import ctrl_c
from tfdist.preemption.stopping import Stopper
from tfdist.sync import BoundedStaleness, DiLoCo, FederatedAveraging, LocalSGD

ENDLESS = 10**7


def interrupt(model):
    os.kill(os.getpid(), signal.SIGINT)


def weights_after_three_steps():
    model = compiled(layers())
    fit(model, at(BATCH_END, 3, stop))
    return model.get_weights()


@pytest.mark.essential
@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "tensorflow"))
def test_stopping_is_exact_and_adds_no_collective_to_a_step():
    coordinator = tfdist.distribute()._coordinator
    expected = plain_reference("stopped after three steps", weights_after_three_steps)
    model = compiled(layers())
    fit(model, at(BATCH_END, 3, stop))
    for actual, wanted in zip(model.get_weights(), expected, strict=True):
        np.testing.assert_allclose(actual, wanted, atol=1e-6)

    counts = []
    counter = keras.callbacks.LambdaCallback(
        on_batch_begin=lambda batch, logs: counts.append((collectives.call_count, votes.call_count))
    )
    monitor = coordinator.monitor
    with (
        mock.patch.object(
            coordinator, "_communicate", wraps=coordinator._communicate
        ) as collectives,
        mock.patch.object(monitor, "send_vote", wraps=monitor.send_vote) as votes,
    ):
        assert fit(model, counter, at(BATCH_END, 6, stop, [1])) == 7
    num_collectives, num_votes = np.transpose(counts)
    assert np.diff(num_collectives[1:]).tolist() == [1] * 5  # each step's own barrier
    assert not num_votes[:6].any()


def check_unusual_stops():
    strategy = tfdist.distribute()
    model = compiled(layers())
    resume = at("on_epoch_end", 1, lambda model: setattr(model, "stop_training", False))
    assert fit(model, at(BATCH_END, 3, stop), resume) == 3 + 2 * STEPS
    assert not model.stop_training

    # One rank's stop in the last step can be cleared too.
    resume = at("on_epoch_end", 1, lambda model: setattr(model, "stop_training", False))
    assert fit(model, at(BATCH_END, STEPS, stop, [1]), resume) == 3 * STEPS

    # A signal handler sets the flag between the ranks' decision and Keras's look at it.
    signal.signal(signal.SIGUSR2, lambda number, frame: stop(model))
    decide = Stopper.end_train_batch

    def decide_and_signal(self, batch, before_ctrl_c):
        decide(self, batch, before_ctrl_c)
        if batch == 1 and strategy.rank == 1:
            signal.raise_signal(signal.SIGUSR2)

    with mock.patch.object(Stopper, "end_train_batch", decide_and_signal):
        assert fit(model) == 4

    with pytest.raises((ZeroDivisionError, tfdist.RankMismatchError)):
        fit(model, at(BATCH_END, 3, stop), at(BATCH_END, 3, lambda model: 1 / 0, [1]))


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"), Layout(2, 1, "horovod"), timeout_s=120)
def test_any_hook_of_one_rank_stops_all():
    check_each_hook()
    check_unusual_stops()


def check_feature(model, name):
    """Stops all ranks, stops one, and interrupts; then rank 0 alone saves."""
    print("Checking", name, flush=True)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    assert fit(model, at(BATCH_END, 3, stop), steps=ENDLESS) == 3
    assert fit(model, at(BATCH_END, 3, stop, [1]), steps=ENDLESS) > 3
    assert_same_on_all_ranks(model)

    with pytest.raises(KeyboardInterrupt):
        fit(model, at(BATCH_END, 3, interrupt), steps=ENDLESS)
    if model.distribute_strategy.is_chief:
        model.save("interrupted.keras")
    assert_same_on_all_ranks(model)


def check_features(*option_sets):
    for options in option_sets:
        tfdist.distribute(**options, fusion_bytes=2**16)
        check_feature(compiled(layers(width=256)), options)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), timeout_s=120)
def test_sync_policies():
    policies = (LocalSGD(ENDLESS), BoundedStaleness(2), DiLoCo(4, fragments=2))
    check_features(*({"sync": sync} for sync in policies))

    tfdist.distribute(sync=FederatedAveraging(clients=lambda: [batches(2), batches(6)]))
    model = compiled(layers())
    history = model.fit(epochs=3, verbose=0, callbacks=[at(BATCH_END, 4, stop)])
    assert history.epoch == [0]
    with pytest.raises(KeyboardInterrupt):
        model.fit(epochs=3, verbose=0, callbacks=[at(BATCH_END, 1, interrupt)])
    assert_same_on_all_ranks(model)


@pytest.mark.slow
@pytest.mark.skipif(keras.__version__.startswith("2."), reason="needs Keras 3")
@on_ranks(Layout(2, 1, "mpi"), timeout_s=120)
def test_sharding_and_pipelines():
    check_features({"shard_optimizer": True}, {"shard_weights": True})

    # Rank 0 needs the shards of a rank that already waits for its ballot.
    model = compiled(layers(width=256))
    coordinator = model.distribute_strategy._coordinator
    read = at(BATCH_END, 3, lambda model: model.get_weights(), [0])
    with mock.patch.object(coordinator, "request", wraps=coordinator.request) as request:
        assert fit(model, read, at(BATCH_END, 3, stop)) == 3
    assert model.distribute_strategy.is_chief or mock.call("") in request.call_args_list

    tfdist.distribute(pipelined=2)
    for schedule in ("1f1b", "spectrain"):
        check_feature(compiled(PipelineModel(layers(), None, schedule, 2, "parameters")), schedule)


@pytest.mark.slow
@pytest.mark.skipif(keras.__version__.startswith("2."), reason="needs Keras 3")
@on_ranks(Layout(3, 1, "tensorflow", lost=(2,)), timeout_s=150)
def test_elastic_jobs():
    check_features({"sync": LocalSGD(5)}, {"sync": BoundedStaleness(1)}, {"shard_weights": True})

    tfdist.distribute()
    model = compiled(layers())
    die = at(BATCH_END, 3, lambda model: os.kill(os.getpid(), signal.SIGKILL), [2])
    assert fit(model, die, at(BATCH_END, 3, stop)) == 4
    check_feature(model, "after a loss")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), timeout_s=120)
def test_sigint_reaches_all_ranks_between_the_same_steps():
    signal.signal(signal.SIGINT, signal.default_int_handler)
    strategy = tfdist.distribute()
    model = compiled(layers())

    # Rank 1 gets its signal late, and must not be interrupted twice.
    late = at(BATCH_END, 3, lambda model: threading.Timer(0.5, interrupt, [model]).start(), [1])
    with pytest.raises(KeyboardInterrupt):
        fit(model, at(BATCH_END, 3, interrupt, [0]), late)
    time.sleep(0.7)
    assert steps_of(model) == 4

    with mock.patch.object(ctrl_c, "_NUM_POLLS", 2):
        for hook in ("on_test_batch_end", "on_epoch_end"):
            with pytest.raises(KeyboardInterrupt):
                fit(model, at(hook, 1, interrupt, [1]), validation_data=batches(3))
        stopping = at("on_predict_batch_end", 2, interrupt, [0])
        with pytest.raises(KeyboardInterrupt):
            model.predict(batches(), steps=ENDLESS, verbose=0, callbacks=[stopping])
    assert steps_of(model) == 4 + 2 * STEPS

    with pytest.raises(KeyboardInterrupt):
        fit(model, at(BATCH_END, 1, interrupt), at(BATCH_END, 1, interrupt))
    assert steps_of(model) == 5 + 2 * STEPS  # a second signal is not deferred
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler

    # A handler that was saved within one `fit` and restored after it is deferred in the next.
    saved = []
    fit(model, at("on_train_begin", 1, lambda model: saved.append(signal.getsignal(signal.SIGINT))))
    signal.signal(signal.SIGINT, saved[0])
    before = steps_of(model)
    with pytest.raises(KeyboardInterrupt):
        fit(model, at(BATCH_END, 3, interrupt))
    assert steps_of(model) == before + 4

    handler = mock.Mock(side_effect=lambda number, frame: stop(model))
    install = at("on_train_begin", 1, lambda model: signal.signal(signal.SIGINT, handler))
    assert fit(model, install, at(BATCH_END, 3, interrupt)) == 4
    assert handler.call_count == 1
    assert signal.getsignal(signal.SIGINT) is handler

    if not strategy.is_chief:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        fit(model, at(BATCH_END, 3, interrupt))
    assert_same_on_all_ranks(model)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow", most=2))
def test_an_elastic_job_stops_exactly_after_a_nested_fit():
    tfdist.distribute()
    model = compiled(layers())
    probe = compiled(layers())
    nested = at("on_epoch_end", 1, lambda _: fit(probe, at(BATCH_END, 2 * STEPS + 1, stop)))
    # Rank 0 votes while the other's last ballot is still that of the nested `fit`.
    late = at(BATCH_END, STEPS + 3, lambda _: time.sleep(0.5), ranks=[1])
    assert fit(model, nested, late, at(BATCH_END, STEPS + 3, stop)) == STEPS + 3
    assert_same_on_all_ranks(model)

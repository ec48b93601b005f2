"""Pipelines with accumulation, clipping, weight averages, sharding, compression, DGC, checkpoints
and rollback.
"""

import os
import signal
import socket
import warnings
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.combinations import (
    DATA,
    FOUR,
    INTERLEAVED,
    Once,
    resumed,
    staged,
    tied,
    trained,
    TWO,
)
from tests.support.pipeline.microbatches import Accumulating, AccumulatingAdam, sgd
from tests.support.pipeline.pipeline_model import assert_close, compiled, reset
from tests.support.pipeline.prediction import tanh_chain
from tests.support.references import plain_reference, tfdist_reference
from tests.support.training import some_data
from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.optimizers.slots import slots_of
from tfdist._compat.variables import first_copy
from tfdist.callbacks import CheckpointAndResume, RollbackOnDivergence
from tfdist.errors import IncompatibleFeaturesError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import DGC, GlobalClip, GradientAccumulation


@pytest.mark.essential
@on_ranks(TWO)
def test_accumulation_global_clipping_averages_and_checkpoints_over_ranks():
    def optimizer():
        options = {"global_clipnorm": 0.3, "use_ema": True, "ema_momentum": 0.5}
        return (
            sgd(gradient_accumulation_steps=2, **options)
            if KERAS_3
            else GradientAccumulation(sgd(**options), 2)
        )

    reference = plain_reference if KERAS_3 else tfdist_reference
    expected = reference(
        "accumulated and clipped", lambda: trained(compiled(tanh_chain(2), optimizer()))
    )
    assert_close(resumed(staged(tfdist.HierarchicalStrategy(pipelined=2), optimizer)), expected)


class StateSize(keras.callbacks.Callback):
    def on_train_batch_begin(self, batch, logs=None):
        self.size = sum(first_copy(slot).numpy().size for slot, _ in slots_of(self.model.optimizer))


@pytest.mark.slow
@on_ranks(FOUR)
def test_replicas_of_a_stage_shard_its_optimizer():
    def inner():
        return GradientAccumulation(
            GlobalClip(sgd(use_ema=True, ema_momentum=0.5), global_clipnorm=0.3), 2
        )

    data = some_data(35)
    state = StateSize()
    expected = tfdist_reference(
        "tied and clipped", lambda: trained(compiled(tied(4), inner()), data=data, batch_size=5)
    )
    strategy = tfdist.HierarchicalStrategy(pipelined=2, shard_optimizer=True)
    model = staged(
        strategy,
        lambda: LossScaleOptimizer(inner(), 4.0, 3),
        "gpipe",
        (2, 2),
        tied,
        jit_compile=True,
    )
    assert_close(trained(model, state, data=data, batch_size=5), expected)
    assert state.size == 42 + [36, 6, 6, 1][strategy.rank]  # all have that of the tied layer
    assert_close(resumed(staged(strategy, sgd, "stash")), drained(2, "stash", [(0, 3), (3, 7)] * 2))


def drained(stages, schedule, spans, data=INTERLEAVED):
    """The weights of a pipeline that drains after each span of batches."""
    reference = Accumulating(stages, schedule, 2)
    for start, stop in spans:
        reference.train(*(array[4 * start : 4 * stop] for array in data), 2)
    return [w for stage in reference.w for w in stage]


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_whole_pipelines_shard_their_optimizer():
    expected = plain_reference("two layers", lambda: trained(compiled(tanh_chain(2), sgd())))
    state = StateSize()
    strategy = tfdist.HierarchicalStrategy(pipelined=True, shard_optimizer=True)
    assert_close(trained(staged(strategy, sgd), state), expected)
    assert strategy.extended.group.all_gather_stacked(np.array(state.size)).sum() == 49
    model = staged(strategy, lambda: GradientAccumulation(sgd(), 2), "stash")
    assert_close(trained(model), Accumulating(2, "stash", 4).trained(INTERLEAVED, 2))


@pytest.mark.slow
@on_ranks(FOUR, Layout(2, 2, "mpi"))
def test_owners_of_the_optimizer_state_predict_the_weights():
    """In whole pipelines, the first kernel is split by rows."""

    def adam():
        return GradientAccumulation(keras.optimizers.Adam(0.01, beta_2=0.99, epsilon=1e-4), 2)

    strategy = tfdist.HierarchicalStrategy(
        pipelined=int(os.environ.get("OMPI_COMM_WORLD_SIZE", "2")) // 2, shard_optimizer=True
    )
    assert_close(
        trained(staged(strategy, adam, "spectrain")),
        AccumulatingAdam(2, "spectrain", 4).trained(INTERLEAVED, 2),
    )
    assert_close(
        resumed(staged(strategy, sgd, "spectrain")), drained(2, "spectrain", [(0, 3), (3, 7)] * 2)
    )


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_rollback_with_batches_in_flight():
    model = staged(tfdist.HierarchicalStrategy(pipelined=2), sgd, "spectrain", [1] * 4)
    start = model.model.get_weights()
    # The last stage sees the first half of a batch in its own step, and the second half in the
    # next.
    for sample, spans in ((7, [(3, 6), (6, 7)]), (16, [(0, 3), (5, 7)]), (27, [(0, 3)])):
        labels = DATA[1].copy()
        rollback = RollbackOnDivergence(every_steps=3)
        labels[sample] = np.nan
        actual = trained(model, rollback, data=(DATA[0], labels), epochs=1)
        assert_close(actual, drained(4, "spectrain", spans, DATA))
        assert rollback.rollbacks == 1
        reset(model, start)


@pytest.mark.slow
@on_ranks(FOUR)
def test_dgc_within_a_stage_is_dgc_on_as_many_ranks():
    """The run resumes with another cut, so a residual must move to the ranks that now have its
    layer.
    """

    def optimizer():
        return DGC(0.1, sparsity=0.75, rampup=(), dense_below=0, global_clipnorm=0.5)

    strategy = tfdist.HierarchicalStrategy(pipelined=2)
    actual = resumed(
        staged(strategy, optimizer, balance=(1, 2)), staged(strategy, optimizer, balance=(2, 1))
    )
    with refused(IncompatibleFeaturesError, tied_over_ranks=True, dgc="DGC"):
        trained(staged(strategy, optimizer, balance=(2, 2), build=tied))
    assert_close(actual, tfdist_reference("DGC on two ranks", two_dgc_ranks))


def two_dgc_ranks():
    """DGC is linear after the selection, so two optimizers that update one model in turn are two
    ranks.
    """
    model = tanh_chain(3)
    variables = model.trainable_variables
    ranks = [
        DGC(0.1, sparsity=0.75, rampup=(), dense_below=0, global_clipnorm=0.5 / 2**0.5)
        for _ in range(2)
    ]
    for start in [*range(0, 28, 4)] * 2:
        gradients = []
        for rows in (slice(start, start + 2), slice(start + 2, start + 4)):
            with tf.GradientTape() as tape:
                loss = (
                    tf.reduce_mean((model(DATA[0][rows]) - DATA[1][rows]) ** 2)
                    + tf.add_n(model.losses)
                ) / 2
            gradients.append(tape.gradient(loss, variables))
        for optimizer, own in zip(ranks, gradients, strict=True):
            optimizer.apply_gradients(zip(own, variables, strict=True))
    return model.get_weights()


@pytest.mark.slow
@on_ranks(FOUR, Layout(2, 2, "mpi"))
def test_compression_keeps_a_residual_for_each_stage():
    ranks = int(os.environ["OMPI_COMM_WORLD_SIZE"]) // 2
    with mock.patch.object(
        socket, "gethostname", return_value=f"host{os.environ['OMPI_COMM_WORLD_RANK']}"
    ):
        strategy = tfdist.HierarchicalStrategy(pipelined=ranks, compression="int8")
    with mock.patch("tfdist.comm.reducers.base._WORTH_COMPRESSING_BYTES", 0):
        model = staged(strategy, sgd, "spectrain")
        actual = trained(model, CheckpointAndResume("whole", every_steps=3))
        assert_close(resumed(staged(strategy, sgd, "spectrain")), actual, 1e-7)
    exact = drained(2, "spectrain", [(0, 3), (3, 7)] * 2)
    assert (
        1e-5
        < max(np.abs(one - other).max() for one, other in zip(actual, exact, strict=True))
        < 0.01
    )


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_preemption_and_replay_with_a_batch_read_ahead():
    warnings.filterwarnings("ignore", "Your input ran out of data|These callbacks have attributes")
    model = staged(tfdist.HierarchicalStrategy(pipelined=True), sgd, "spectrain")
    unknown_length = tf.data.Dataset.from_tensor_slices(DATA).batch(4).filter(lambda x, y: True)
    start = model.model.get_weights()
    arguments = {"data": [unknown_length], "batch_size": None, "epochs": 1}
    with pytest.raises(SystemExit):
        trained(
            model,
            CheckpointAndResume("run"),
            Once(2, lambda logs: signal.raise_signal(signal.SIGUSR1)),
            **arguments,
        )
    assert_close(
        trained(model, CheckpointAndResume("run"), **arguments),
        drained(2, "spectrain", [(0, 3), (3, 7)], DATA),
    )
    reset(model, start)
    rollback = RollbackOnDivergence(every_steps=4, skip_batches=False)
    actual = trained(model, Once(5, lambda logs: logs.update(loss=np.nan)), rollback, **arguments)
    assert rollback.rollbacks == 1
    assert_close(actual, drained(2, "spectrain", [(0, 4), (4, 7)], DATA))

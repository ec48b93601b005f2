"""Sync policies between pipelines that span ranks or are asynchronous, against NumPy or the plain
model.
"""

import itertools
import os

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.step.feature_sets import before_batch, interrupt, Interrupted
from tests.support.callbacks.snapshot import snapshot
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.combinations import (
    DATA,
    Interrupt,
    Once,
    resumed,
    staged,
    tied,
    trained,
)
from tests.support.pipeline.microbatches import Accumulating, sgd
from tests.support.pipeline.pipeline_model import assert_close, compiled
from tests.support.pipeline.prediction import tanh_chain
from tests.support.references import tfdist_reference
from tests.support.sync.combinations import (
    distance,
    federated,
    overflowing,
    scaled,
    train,
    train_and_resume,
    XLA,
)
from tests.support.sync.local_sgd import between_hosts, some_rows
from tests.support.training import dense, some_data
from tfdist import HierarchicalStrategy
from tfdist.callbacks import CheckpointAndResume
from tfdist.errors import UnsupportedError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import GradientAccumulation, KFAC
from tfdist.pipeline import PipelineModel
from tfdist.sync import BoundedStaleness, DiLoCo, FederatedAveraging, LocalSGD

FOUR = Layout(4, 1, "mpi")


def diloco(schedule, rounds):
    """Two pipelines of two stages on their halves of `DATA`.

    Each round lists the batches between which they drain.
    """
    pipelines = [Accumulating(2, schedule, 2) for _ in range(2)]
    start = [w for stage in pipelines[0].w for w in stage]
    velocity = [0] * len(start)
    for drains in rounds:
        for half, pipeline in enumerate(pipelines):
            pipeline.w = [[w.copy() for w in stage] for stage in (start[:2], start[2:])]
            for first, stop in itertools.pairwise(drains):
                pipeline.train(
                    *(
                        array[np.arange(28).reshape(7, 2, 2)[first:stop, half].ravel()]
                        for array in DATA
                    ),
                    1,
                )
        for i, w in enumerate(start):
            delta = w - np.mean([pipeline.w[i // 2][i % 2] for pipeline in pipelines], 0)
            velocity[i] = 0.9 * velocity[i] + delta
            start[i] = w - 0.7 * (delta + 0.9 * velocity[i])
    return start


@pytest.mark.slow
@on_ranks(FOUR, Layout(2, 2, "mpi"))
def test_asynchronous_pipelines_drain_for_each_round():
    strategy = HierarchicalStrategy(
        sync=DiLoCo(4), pipelined=int(os.environ["OMPI_COMM_WORLD_SIZE"]) // 2
    )
    model = staged(strategy, sgd, "spectrain")
    evaluate = Once(1, lambda logs: model.evaluate(*DATA, verbose=0))  # which ends a round
    assert_close(
        trained(model, evaluate), diloco("spectrain", [(0, 2), (2, 6), (6, 7), (0, 4), (4, 7)])
    )


@pytest.mark.slow
@on_ranks(FOUR)
def test_asynchronous_pipelines_resume_within_a_round():
    model = staged(HierarchicalStrategy(sync=DiLoCo(4), pipelined=2), sgd, "stash")

    def evaluate(logs):
        model.evaluate(*DATA, verbose=0)
        assert_close(model.model.get_weights(), diloco("stash", [(0, 3)]))

    with pytest.raises(InterruptedError):
        trained(model, CheckpointAndResume("run", every_steps=3), Interrupt())
    actual = trained(
        model,
        CheckpointAndResume("run", every_steps=3),
        keras.callbacks.LambdaCallback(on_train_begin=evaluate),
    )
    assert_close(actual, diloco("stash", [(0, 3, 4), (4, 7)] * 2))


def over_ranks(build, balance, microbatches=2, **options):
    return {
        "build": lambda: PipelineModel(build(), None, "1f1b", microbatches, balance),
        "options": {"pipelined": 2, **options},
    }


def four_calls():
    return tied(4)


@pytest.mark.slow
@on_ranks(FOUR)
def test_a_pipeline_is_one_worker_of_diloco_and_resumes_with_another_cut():
    """So is a host of two ranks."""

    def optimizer():
        return scaled(global_clipnorm=0.3, use_ema=True, ema_momentum=0.5)

    def noting(losses):
        return keras.callbacks.LambdaCallback(
            on_train_batch_end=lambda batch, logs: losses.append(float(logs["loss"]))
        )

    sync = DiLoCo(4, start_step=1)
    data = some_rows(55)
    losses = []
    saving = [
        CheckpointAndResume("whole", every_steps=3),
        snapshot("whole", "part", after_steps=7 + 5),
        noting(losses),
    ]
    actual = train(sync, optimizer, **over_ranks(four_calls, [2, 2]), data=data, callbacks=saving)
    by_rank = actual.distribute_strategy.extended.group.all_gather_stacked(np.array(losses))
    np.testing.assert_array_equal(by_rank[::2], by_rank[1::2])  # first stages log the loss too
    with between_hosts(ranks_a_host=2):
        expected = train(DiLoCo(4, start_step=1, scope="hosts"), optimizer, four_calls, data=data)
    assert distance(actual, expected) < 1e-5
    np.testing.assert_allclose(
        actual.history.history["loss"], expected.history.history["loss"], rtol=1e-4
    )
    other = train(
        sync,
        optimizer,
        **over_ranks(four_calls, [3, 1]),
        data=data,
        callbacks=[CheckpointAndResume("part", restore_history=False)],
    )
    assert other.history.epoch == [1]
    assert distance(other, expected) < 1e-5


def normalized(momentum=0.0):
    return keras.Sequential(
        [
            keras.Input((6,)),
            keras.layers.BatchNormalization(momentum=momentum),
            dense(4, 1),
            dense(1, 2),
        ]
    )


def two_layers():
    return tanh_chain(2)


@pytest.mark.slow
@on_ranks(FOUR)
def test_stages_have_stale_gradients_and_skip_together():
    sync = BoundedStaleness(2)
    data = overflowing(9)
    actual = train_and_resume("stale", sync, scaled, **over_ranks(two_layers, [1, 1], 1), data=data)
    assert distance(actual, train(sync, scaled, two_layers, data=data)) < 1e-5


@pytest.mark.slow
@on_ranks(FOUR)
def test_stages_stream_compressed_fragments():
    settings = over_ranks(four_calls, [2, 2], 1, compression="int8")
    with between_hosts(ranks_a_host=2):
        actual = train_and_resume("fragments", DiLoCo(4, fragments=4), **settings)
        assert (
            0
            < distance(actual, train(DiLoCo(4, fragments=4, scope="hosts"), build=four_calls))
            < 0.02
        )


@pytest.mark.slow
@on_ranks(FOUR)
def test_stages_compress_their_deltas_and_average_statistics():
    data = some_rows(56)
    with between_hosts(ranks_a_host=2):
        actual = train_and_resume(
            "deltas",
            LocalSGD(4),
            **over_ranks(normalized, [2, 1], 1, compression="int8", sync_batch_norm=False),
            data=data,
        )
    np.testing.assert_allclose(actual.model.get_weights()[2], data[0][-8:].mean(0), atol=1e-6)


@pytest.mark.slow
@on_ranks(FOUR)
def test_the_pipelines_of_a_host_shard_and_accumulate_together():
    def optimizer():
        return LossScaleOptimizer(GradientAccumulation(sgd(), 2))

    sync = LocalSGD(3, scope="hosts")
    data = tuple(array[:48] for array in overflowing(9))
    expected = tfdist_reference(
        "one host", lambda: trained(compiled(two_layers(), optimizer()), data=data, batch_size=8)
    )
    actual = train(
        sync,
        optimizer,
        **over_ranks(two_layers, [1, 1], 1, shard_optimizer="hosts"),
        data=data,
        **XLA,
    )
    assert_close(actual.model.get_weights(), expected)
    with refused(UnsupportedError, model="Sequential", pipelined=2):
        train(sync, options={"pipelined": 2})
    with between_hosts(), refused(UnsupportedError, pipeline_across_hosts=(0, 1)):
        HierarchicalStrategy(sync=sync, pipelined=2)
    with refused(UnsupportedError, outer_optimizer="SGD"):
        HierarchicalStrategy(
            sync=LocalSGD(2, outer_optimizer=sgd(global_clipnorm=1.0)), pipelined=2
        )


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_a_late_gradient_has_the_weight_of_its_own_batch():
    """With these settings ranks all-reduce in every step. The last batch is uneven."""

    def weights(strategy):
        with strategy.scope():
            model = compiled(PipelineModel(two_layers(), 2, "stash", balance=[1, 1]), sgd())
        return trained(model, data=some_data(15))

    expected = tfdist_reference("uneven stash", lambda: weights(tf.distribute.get_strategy()))
    for sync in (BoundedStaleness(0), LocalSGD(8, start_step=4, scope="hosts")):
        assert_close(weights(HierarchicalStrategy(sync=sync, pipelined=True)), expected)


@pytest.mark.slow
@on_ranks(FOUR)
def test_pipelines_share_out_simulated_clients():
    """A pipeline drains after each client; these have one batch, so no gradient is delayed."""

    def optimizer():
        return sgd(use_ema=True, ema_momentum=0.5)

    def run(**settings):
        batches = tf.data.Dataset.from_tensor_slices(some_rows(53)).batch(8)
        sync = FederatedAveraging(
            clients=[batches.skip(n).take(1) for n in range(7)], outer_optimizer=sgd()
        )
        return train(sync, optimizer, **settings)

    settings = {
        "build": lambda: PipelineModel(two_layers(), None, "stash", balance=[1, 1]),
        "options": {"pipelined": 2},
    }
    with pytest.raises(Interrupted):
        run(
            **settings,
            callbacks=[
                CheckpointAndResume("clients", every_steps=1),
                before_batch(1, 1, interrupt),
            ],
        )
    actual = run(
        **settings, callbacks=[CheckpointAndResume("clients", every_steps=1, restore_history=False)]
    )
    assert actual.history.epoch == [1]
    assert distance(actual, run(build=two_layers)) < 1e-5


@pytest.mark.slow
@on_ranks(FOUR)
def test_sharded_kfac_of_a_host_resumes():
    def optimizer():
        return KFAC(0.01, damping=0.3, factor_update_steps=1, inverse_update_steps=2)

    strategy = HierarchicalStrategy(
        sync=LocalSGD(4, scope="hosts"), pipelined=2, shard_optimizer="hosts"
    )
    actual = resumed(staged(strategy, optimizer), staged(strategy, optimizer))
    assert_close(
        actual,
        tfdist_reference("K-FAC on one host", lambda: trained(compiled(two_layers(), optimizer()))),
    )


@pytest.mark.slow
@on_ranks(FOUR)
def test_an_unfinished_client_resumes_with_its_own_statistics():
    settings = over_ranks(lambda: normalized(0.9), [2, 1], 1, sync_batch_norm=False)
    saving = [
        CheckpointAndResume("whole", every_steps=1),
        snapshot("whole", "part", after_steps=4 + 2),
    ]
    uninterrupted = train(federated(), **settings, callbacks=saving)
    actual = train(
        federated(),
        **settings,
        callbacks=[CheckpointAndResume("part", every_steps=1, restore_history=False)],
    )
    assert actual.history.epoch == [1]
    assert distance(actual, uninterrupted) == 0

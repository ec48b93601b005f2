"""A step that is written for `tf.distribute` gives one process's result, or is refused."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.step.global_batch.losses import contrastive
from tests.support.steps import (
    assert_as_one_process,
    BATCH,
    CHANGES,
    errors,
    KERAS_3,
    LOSSES,
    replicas,
    train_heads,
    X,
    Y,
)
from tests.support.training import dense
from tfdist.errors import InvalidArgumentError, UnsupportedStepError

EVEN = 2 * BATCH  # samples that two replicas share evenly


def mean(y, p, layer=None):
    return tf.reduce_mean(errors(y, p))


def with_gathered_negatives(y, p, layer):
    context = tf.distribute.get_replica_context()
    logits = tf.matmul(p, context.all_gather(y, 0), transpose_b=True)
    size = tf.shape(p)[0]
    labels = tf.range(size) + size * context.replica_id_in_sync_group
    losses = tf.nn.sparse_softmax_cross_entropy_with_logits(labels, logits)
    return tf.reduce_mean(losses) / context.num_replicas_in_sync


def with_reduced_count(y, p, layer):
    count = tf.distribute.get_replica_context().all_reduce("SUM", tf.reduce_sum(tf.abs(y)))
    return tf.reduce_sum(errors(y, p)) / count


@pytest.mark.every_stack
@on_ranks(Layout(1, 2))
def test_the_replica_api_answers_as_in_one_process():
    losses = {
        "negatives": with_gathered_negatives,
        "count": with_reduced_count,
        "inverse": lambda y, p, layer: 0.5 * mean(y, p) * (1.0 / replicas()),
        "guide": LOSSES["guide"],
        "summed_by_hand": LOSSES["mean_over_replicas"],
    }
    strategy = tfdist.HierarchicalStrategy()
    for eager in (False, True):
        assert_as_one_process(
            strategy, "replica API", lambda: train_heads(losses, CHANGES, run_eagerly=eager)
        )


def written_before_the_step(kind):
    """Returns a loss that uses a number from outside, and the `loss_reduction` that it needs."""
    count = replicas()
    if kind == "count":
        return lambda y, p, layer: mean(y, p) / count, "sum"
    if kind == "quotient":
        size = BATCH // count
        return lambda y, p, layer: tf.reduce_sum(errors(y, p)) / size, "mean"
    if kind == "product":
        return lambda y, p, layer: tf.reduce_sum(errors(y, p)) / (y.shape[0] * count), "sum"
    factor = 1.0 / count if kind == "factor" else 1 / tf.cast(count, tf.float32)
    return lambda y, p, layer: mean(y, p) * factor, "sum"


def check_refused_until_stated(kind, *, eager):
    def train():
        return train_heads(
            {"cost": written_before_the_step(kind)[0]}, samples=EVEN, run_eagerly=eager
        )

    for options in ({}, {"partition_steps": "always"}):
        with tfdist.HierarchicalStrategy(**options).scope():
            with pytest.raises(UnsupportedStepError, match="loss_reduction"):
                train()
            reduction = written_before_the_step(kind)[1]
    expected = plain_reference("a mean", lambda: train_heads({"cost": mean}, samples=EVEN))
    with tfdist.HierarchicalStrategy(loss_reduction=reduction).scope():
        np.testing.assert_allclose(train()["cost"], expected["cost"], atol=1e-5, err_msg=kind)


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_a_factor_from_outside_is_refused_until_its_meaning_is_stated():
    check_refused_until_stated("factor", eager=False)


@pytest.mark.slow
@pytest.mark.versioned
@on_ranks(Layout(1, 2))
def test_the_count_is_refused_in_every_form():
    for kind in ("count", "quotient", "factor", "tensor", *["product"] * KERAS_3):
        for eager in (False, True):
            check_refused_until_stated(kind, eager=eager)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_constant_that_may_be_the_count_needs_a_statement():
    def train():
        if getattr(tf.distribute.get_strategy(), "is_chief", True):
            print(replicas())
        return train_heads({"cost": lambda y, p, layer: 0.5 * mean(y, p)})

    with tfdist.HierarchicalStrategy().scope():
        with pytest.raises(UnsupportedStepError, match=r"scales by 2 at .*partition_steps"):
            train()
    assert_as_one_process(tfdist.HierarchicalStrategy(partition_steps="always"), "half", train)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_the_per_replica_batch_size_is_refused():
    def by_global_size(y, p, layer):
        return tf.nn.compute_average_loss(errors(y, p), global_batch_size=BATCH // 2 * replicas())

    def with_noise_of_a_shard(y, p, layer):
        return mean(y, p + tf.zeros((BATCH // 2, 2)))

    expected = plain_reference("a mean", lambda: train_heads({"cost": mean}, samples=EVEN))
    for loss, reduction in ((by_global_size, "sum"), (with_noise_of_a_shard, "mean")):
        for eager in (False, True):
            with tfdist.HierarchicalStrategy().scope():
                assert replicas() * BATCH
                with refused(UnsupportedStepError, step="Heads.train_step"):
                    train_heads({"cost": loss}, samples=EVEN, run_eagerly=eager)
        with tfdist.HierarchicalStrategy(loss_reduction=reduction).scope():
            actual = train_heads({"cost": loss}, samples=EVEN)
        np.testing.assert_allclose(actual["cost"], expected["cost"], atol=1e-5)


@on_ranks(Layout(1, 2))
def test_what_one_process_cannot_answer_is_refused_before_the_update():
    def calling(function):
        def loss(y, p, layer):
            function()
            return mean(y, p)

        return {"cost": loss}

    strategy = tfdist.distribute()
    for function, message in (
        (lambda: strategy.is_chief, "reads its rank"),
        (lambda: strategy.size, "reads the number of ranks"),
        (tfdist.rank_zero_only(print), "reads its rank"),
        (lambda: tf.distribute.get_replica_context().merge_call(lambda _: 0), "merge_call"),
    ):
        with pytest.raises(UnsupportedStepError, match=message):
            train_heads(calling(function))
    with pytest.raises(ZeroDivisionError):
        train_heads(calling(lambda: 1 / 0))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_an_eager_step_may_read_its_rank():
    def logging_loss(y, p, layer):
        if getattr(tf.distribute.get_strategy(), "is_chief", True):
            print(replicas(), "replicas")
        return contrastive(y, p, layer)

    assert_as_one_process(
        tfdist.HierarchicalStrategy(),
        "eager rank",
        lambda: train_heads({"cost": logging_loss}, run_eagerly=True),
    )


@pytest.mark.skipif(KERAS_3, reason="Keras 3's optimizers cannot skip their all-reduce")
@pytest.mark.every_stack
@on_ranks(Layout(1, 2))
def test_a_step_that_reduces_its_gradients_itself():
    class Reducing(keras.Sequential):
        def train_step(self, data):
            with tf.GradientTape() as tape:
                loss = mean(data[1], self(data[0])) / replicas()
            context = tf.distribute.get_replica_context()
            gradients = context.all_reduce("SUM", tape.gradient(loss, self.weights))
            pairs = zip(gradients, self.weights, strict=True)
            self.optimizer.apply_gradients(pairs, skip_gradients_aggregation=True)
            return {}

    def train(eager):
        model = Reducing([keras.Input((4,)), dense(2, 1)])
        model.compile("sgd", run_eagerly=eager)
        model.fit(X, Y, BATCH, shuffle=False, verbose=0)
        return dict(enumerate(model.get_weights()))

    for eager in (False, True):
        assert_as_one_process(tfdist.HierarchicalStrategy(), "reducing", lambda: train(eager))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_the_local_step_of_one_device_is_that_of_one_process():
    strategy = tfdist.HierarchicalStrategy(sync=tfdist.sync.LocalSGD(1))
    expected = plain_reference("a mean", lambda: train_heads({"cost": mean}, samples=EVEN))
    with strategy.scope():
        actual = train_heads({"cost": lambda y, p, layer: mean(y, p) / replicas()}, samples=EVEN)
        with pytest.raises(UnsupportedStepError, match="read before the step"):
            train_heads({"cost": written_before_the_step("count")[0]})
    # The last two values are logs, which stay per rank.
    np.testing.assert_allclose(actual["cost"][:-2], expected["cost"][:-2], atol=1e-5)


def test_an_unknown_reduction_is_refused():
    with refused(InvalidArgumentError, loss_reduction="average"):
        tfdist.HierarchicalStrategy(loss_reduction="average")

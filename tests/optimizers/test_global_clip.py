import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.optimizers.common import apply, some_gradients, some_variables
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist import HierarchicalStrategy
from tfdist.errors import InvalidArgumentError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import DGC, GlobalClip, GradientAccumulation


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["clipnorm", "global_clipnorm"])
def test_in_one_replica_it_is_keras_own_clipping(kind):
    ours = some_variables()
    theirs = some_variables()
    clip = GlobalClip(keras.optimizers.Adam(0.1), **{kind: 0.5})
    adam = keras.optimizers.Adam(0.1, **{kind: 0.5})
    for step in range(3):
        apply(clip, some_gradients(ours, step), ours)
        apply(adam, some_gradients(theirs, step), theirs)
    for mine, other in zip(ours, theirs, strict=True):
        np.testing.assert_allclose(mine.numpy(), other.numpy(), atol=1e-6)


@pytest.mark.slow
@on_ranks(Layout(1, 2), Layout(2, 1, "mpi"))
def test_clipping_follows_the_all_reduce():
    """Gradients +10 and -9: of norm 1 after the all-reduce.

    Clipped before, they would be +1 and -1.
    """
    strategy = HierarchicalStrategy()
    with strategy.scope():
        w = tf.Variable(0.0)
        optimizer = GlobalClip(keras.optimizers.SGD(1.0), global_clipnorm=1.0)
        optimizer.build([w])

    def replica():
        number = tf.distribute.get_replica_context().replica_id_in_sync_group
        optimizer.apply_gradients([(tf.where(tf.equal(number, 0), 10.0, -9.0), w)])

    tf.function(lambda: strategy.run(replica))()
    assert all(copy.numpy() == -1.0 for copy in strategy.experimental_local_results(w))
    # Used alone afterwards, the inner optimizer all-reduces again.
    inner = optimizer.inner_optimizer
    tf.function(lambda: strategy.run(lambda: inner.apply_gradients([(tf.constant(1.0), w)])))()
    expected = -1.0 - strategy.num_replicas_in_sync
    assert [copy.numpy() for copy in strategy.experimental_local_results(w)] == [expected] * len(
        strategy.experimental_local_results(w)
    )


@pytest.mark.parametrize(
    ("make", "facts", "hint"),
    [
        (
            lambda: GlobalClip(keras.optimizers.SGD(0.1)),
            {"clipnorm": None, "global_clipnorm": None},
            "",
        ),
        (
            lambda: GlobalClip(keras.optimizers.SGD(0.1), clipnorm=1.0, global_clipnorm=1.0),
            {"clipnorm": 1.0, "global_clipnorm": 1.0},
            "",
        ),
        (lambda: GlobalClip(keras.optimizers.SGD(0.1), clipnorm=0.0), {"clipnorm": 0.0}, ""),
        (
            lambda: GlobalClip(keras.optimizers.SGD(0.1, clipnorm=1.0), clipnorm=1.0),
            {"optimizer": "SGD"},
            "",
        ),
        (lambda: GlobalClip("sgd", clipnorm=1.0), {"optimizer": "sgd"}, ""),
        (
            lambda: GlobalClip(GradientAccumulation(keras.optimizers.SGD(0.1), 2), clipnorm=1.0),
            {"optimizer": "GradientAccumulation"},
            "GradientAccumulation(GlobalClip(",
        ),
        (lambda: GlobalClip(DGC(), clipnorm=1.0), {"optimizer": "DGC"}, "`clipnorm`"),
        (
            lambda: GlobalClip(LossScaleOptimizer(keras.optimizers.SGD(0.1)), clipnorm=1.0),
            {"optimizer": "LossScaleOptimizer"},
            "LossScaleOptimizer(GlobalClip(",
        ),
    ],
)
def test_wrong_arguments(make, facts, hint):
    with refused(InvalidArgumentError, **facts) as caught:
        make()
    assert hint in str(caught.value)

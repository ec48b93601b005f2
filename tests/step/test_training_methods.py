"""Ways to train, evaluate and predict that Keras offers: each gives what it gives on one
process.
"""

import os

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.step.training_methods import EMA_FREQUENCY
from tests.support.training import dense

KERAS_3 = not keras.__version__.startswith("2.")
SAMPLES = 52  # of 8 a batch, the last has 4
X = np.random.default_rng(0).normal(size=(SAMPLES, 5)).astype("float32")
Y = X[:, :1] * 2


def layers():
    return [dense(4, 1, activation="tanh"), dense(1, 2)]


def compiled(strategy, optimizer=None, model=None, **kwargs):
    with strategy.scope():
        model = model() if model else keras.Sequential([keras.Input((5,)), *layers()])
        model.compile(optimizer() if optimizer else keras.optimizers.Adam(0.05), "mse", **kwargs)
    return model


def fit(model, x=X, y=Y, **kwargs):
    return model.fit(
        x, y, **{"batch_size": 8, "epochs": 2, "shuffle": False, "verbose": 0, **kwargs}
    ).history["loss"]


def all_of(model):
    """The results of `fit`, `evaluate` and `predict`, and the weights."""
    return (
        fit(model),
        model.evaluate(X, Y, batch_size=8, verbose=0),
        model.predict(X, batch_size=8, verbose=0),
        model.get_weights(),
    )


def eagerly(strategy):
    return all_of(compiled(strategy, run_eagerly=True))


def built_by_the_first_batch_with_several_steps_at_once(strategy):
    return all_of(
        compiled(strategy, model=lambda: keras.Sequential(layers()), steps_per_execution=3)
    )


def built_by_a_subclass(strategy):
    class Model(keras.Model):
        def __init__(self):
            super().__init__()
            self.first, self.second = layers()

        def call(self, x):
            return self.second(self.first(x))

    model = compiled(strategy, model=Model)
    return fit(model), model.get_weights()


def averaged_weights(strategy):
    kwargs = {"use_ema": True, "ema_momentum": 0.9, "ema_overwrite_frequency": EMA_FREQUENCY}
    results = [fit(compiled(strategy, lambda: keras.optimizers.SGD(0.05, **kwargs)))]
    if KERAS_3:
        results.append(
            fit(
                compiled(
                    strategy,
                    lambda: keras.optimizers.SGD(0.05, gradient_accumulation_steps=2, **kwargs),
                )
            )
        )
    return results


def weights_of_one_rank_and_an_evaluation_within(strategy):
    seen = []

    class Look(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs=None):
            seen.append(self.model.evaluate(X[:20], Y[:20], batch_size=8, verbose=0))
            seen.append(self.model.predict(X[:9], verbose=0))

    model = compiled(strategy)
    if getattr(strategy, "is_chief", True):
        model.set_weights([weight + 0.1 for weight in model.get_weights()])
    return fit(model, callbacks=[Look()]), seen, model.get_weights()


def once_more(strategy):
    """A notebook that trains a model, clears the session, trains a new one, and compiles that
    again.
    """
    results = [weights_of_one_rank_and_an_evaluation_within(strategy)]
    keras.backend.clear_session()
    model = compiled(strategy)
    results.append(fit(model))
    with strategy.scope():
        model.compile(keras.optimizers.SGD(0.01), "mae")
    return [*results, fit(model), model.get_weights()]


def divided_by_the_script(strategy):
    data = tf.data.Dataset.from_tensor_slices((X, Y)).batch(8)
    model = compiled(strategy)
    distributed = strategy.experimental_distribute_dataset(data)
    history = model.fit(
        distributed, epochs=2, validation_data=distributed, shuffle=False, verbose=0
    ).history
    # It starts the data again also if told its length, and finds a length that is not known.
    if not KERAS_3:
        model.fit(distributed, epochs=2, steps_per_epoch=7, verbose=0)
        # Plain Keras 2 would count the end of such a dataset as a step.
        if strategy is not tf.distribute.get_strategy():
            data = data.filter(lambda x, y: True)
        model.fit(strategy.experimental_distribute_dataset(data), epochs=2, verbose=0)
    return history, model.get_weights()


def zipped_in_other_sizes(strategy):
    """Labelled samples, 8 a step, and others, 6 a step."""
    data = tf.data.Dataset.zip(
        tuple(tf.data.Dataset.from_tensor_slices(X).batch(size) for size in (8, 6))
    )
    sums = tf.function(lambda batch: [tf.reduce_sum(part, 0) for part in batch])
    results = []
    for batch in strategy.experimental_distribute_dataset(data):
        assert all(
            len(shard) for part in batch for shard in strategy.experimental_local_results(part)
        )
        results.append(strategy.reduce("SUM", strategy.run(sums, (batch,)), axis=None))
    return results


def optional_batches(strategy):
    data = strategy.experimental_distribute_dataset(tf.data.Dataset.from_tensor_slices(X).batch(8))

    @tf.function
    def total(iterator):
        accumulated = tf.zeros(5)
        batch = iterator.get_next_as_optional()
        while batch.has_value():
            sums = strategy.run(
                lambda x: tf.reduce_sum(x, 0),
                (batch.get_value(),),
                options=tf.distribute.RunOptions(),
            )
            accumulated += strategy.reduce("SUM", sums, axis=None)
            batch = iterator.get_next_as_optional()
        return accumulated

    return total(iter(data))


def a_checkpoint_of_tensorflow(strategy):
    model = compiled(strategy)
    fit(model)
    checkpoint = tf.train.Checkpoint(model=model, optimizer=model.optimizer)
    folder = os.path.join(os.getcwd(), f"of {strategy.num_replicas_in_sync}")
    manager = tf.train.CheckpointManager(checkpoint, folder, max_to_keep=1)
    manager.save()
    before = fit(model)
    manager.save()
    checkpoint.restore(manager.latest_checkpoint)
    return before, fit(model), model.get_weights()


def a_model_of_one_rank(strategy):
    """Rank 0 has loaded it, with its optimizer; what differs is in the last rows of an
    embedding.
    """

    def embedding():
        return keras.Sequential(
            [
                keras.Input((3,)),
                keras.layers.Embedding(40, 60, embeddings_initializer="ones"),
                dense(1, 2),
            ]
        )

    model = compiled(strategy, model=embedding)
    tokens = np.arange(60).reshape(20, 3) % 40
    fit(model, tokens, np.ones((20, 3, 1)))
    if getattr(strategy, "is_chief", True):
        model.save("of one rank.keras")
        with strategy.scope():
            model = keras.models.load_model("of one rank.keras")
            model.optimizer.learning_rate = 0.02
        weights = model.get_weights()
        weights[0][-1] = 3
        model.set_weights(weights)
    else:
        model = compiled(strategy, model=embedding)
    return fit(model, tokens, np.ones((20, 3, 1))), model.get_weights()


WAYS = (
    (eagerly, built_by_the_first_batch_with_several_steps_at_once, built_by_a_subclass),
    (averaged_weights, once_more, a_model_of_one_rank),
    (divided_by_the_script, zipped_in_other_sizes, optional_batches, a_checkpoint_of_tensorflow),
)


def flat(results):
    return [np.asarray(value, "float64") for value in tf.nest.flatten(results)]


def assert_as_one_process(ways):
    for way in ways:
        expected = plain_reference(
            ("way", way.__name__), lambda way=way: flat(way(tf.distribute.get_strategy()))
        )
        actual = flat(way(tfdist.HierarchicalStrategy()))
        for mine, other in zip(actual, expected, strict=True):
            np.testing.assert_allclose(mine, other, rtol=1e-4, atol=1e-5, err_msg=way.__name__)


@pytest.mark.essential
@on_ranks(Layout(2, 2, "mpi"))
def test_the_loss_of_an_output_is_its_mean_over_samples():
    """Batches of 8 and 3 samples; Keras 3 alone gives a batch whose size it does not know
    beforehand the weight of one sample.
    """
    strategy = tfdist.HierarchicalStrategy()
    labels = {"first": Y[:11], "second": 3 * Y[:11]}
    with strategy.scope():
        inputs = keras.Input((5,))
        model = keras.Model(
            inputs, {name: keras.layers.Dense(1, name=name)(inputs) for name in labels}
        )
        model.compile(keras.optimizers.SGD(0.0), {name: "mse" for name in labels})
    history = model.fit(X[:11], labels, batch_size=8, shuffle=False, verbose=0).history
    predicted = model.predict(X[:11], verbose=0)
    for name, values in labels.items():
        np.testing.assert_allclose(
            history[f"{name}_loss"], np.mean((predicted[name] - values) ** 2), rtol=1e-5
        )


@pytest.mark.slow
@pytest.mark.skipif(
    EMA_FREQUENCY is not None, reason="this Keras can overwrite weights within a step"
)
@on_ranks(Layout(1, 2))
def test_overwriting_weights_by_their_average_is_refused_on_keras_3_15():
    model = compiled(
        tfdist.HierarchicalStrategy(),
        lambda: keras.optimizers.SGD(0.05, use_ema=True, ema_overwrite_frequency=3),
    )
    with pytest.raises(ValueError, match="ema_overwrite_frequency=3"):
        fit(model)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_how_a_step_runs():
    assert_as_one_process(WAYS[0])


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_what_is_done_beside_training():
    assert_as_one_process(WAYS[1])


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_distributed_datasets_and_checkpoints():
    assert_as_one_process(WAYS[2])

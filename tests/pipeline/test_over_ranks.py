"""Pipelines whose stages are ranks."""

import pathlib
import warnings

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.hybrid import with_statistics
from tests.support.pipeline.over_ranks import over
from tests.support.pipeline.pipeline_model import (
    assert_close,
    branching,
    chain,
    compiled,
    fit,
    fit_plain,
)
from tests.support.references import plain_reference, tfdist_reference
from tests.support.training import some_data
from tfdist._compat.variables import first_copy, unwrap
from tfdist.errors import (
    IncompatibleFeaturesError,
    InvalidArgumentError,
    UnsupportedError,
    UsageError,
)
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.pipeline import PipelineModel
from tfdist.pipeline.own_batches import join_batches

ONE_PIPELINE = Layout(4, 1, "mpi")


def weights_and_logs(model, data, **arguments):
    history = fit(model, data, **arguments)
    return getattr(model, "model", model).get_weights(), history


def momentum_sgd(rate):
    return keras.optimizers.SGD(rate, momentum=0.9)


class Held(keras.callbacks.Callback):
    """Notes which variables of the model this rank has while an epoch runs."""

    def on_train_batch_begin(self, batch, logs=None):
        if batch:
            variables = self.model.model.trainable_variables
            self.held = [first_copy(unwrap(variable)).numpy().size > 0 for variable in variables]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"), ONE_PIPELINE)
def test_weights_are_those_of_the_plain_model():
    data = some_data(samples=40)  # the last batch has 4 samples of 12
    # Evaluation and prediction do not depend on the schedule.
    for build, schedule, validation in ((chain, "gpipe", None), (branching, "1f1b", data)):

        def results(model, callbacks=(), validation=validation):
            weights, history = weights_and_logs(
                model, data, batch_size=12, validation_data=validation, callbacks=list(callbacks)
            )
            return weights, history, [model.predict(data[0], verbose=0)] if validation else []

        expected = plain_reference(
            f"over ranks: {build.__name__}",
            lambda build=build, results=results: results(compiled(build())),
        )
        held = Held()
        weights, history, predicted = results(over(2, build, schedule)[1], [held])
        assert_close(weights, expected[0])
        for name, values in expected[1].items():
            np.testing.assert_allclose(history[name], values, rtol=1e-4, err_msg=name)
        assert_close(predicted, expected[2])
        assert 0 < sum(held.held) < len(held.held)


@pytest.mark.slow
@on_ranks(ONE_PIPELINE)
def test_other_schedules_are_those_of_one_process():
    data = some_data(samples=52)
    for schedule, ranks, optimizer in (
        ("spectrain", 4, keras.optimizers.Adam),
        ("stash", 2, momentum_sgd),
    ):
        _, model = over(ranks, schedule=schedule, optimizer=optimizer(0.01))
        mine = fit(model, data, batch_size=8)

        def one_process(schedule=schedule, ranks=ranks, optimizer=optimizer):
            plain = PipelineModel(chain(), ["CPU:0"] * ranks, schedule, balance="parameters")
            return weights_and_logs(compiled(plain, optimizer(0.01)), data, batch_size=8)

        weights, expected = tfdist_reference(f"over ranks: {schedule}", one_process)
        assert_close(model.model.get_weights(), weights)
        for name, values in expected.items():
            np.testing.assert_allclose(mine[name], values, rtol=1e-4, err_msg=name)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_files_and_callbacks():
    data = some_data(samples=48)
    strategy, model = over(2, schedule="spectrain")

    class Read(keras.callbacks.Callback):
        """Reads what another rank has."""

        def on_train_batch_end(self, batch, logs=None):
            if batch == 1:
                with refused(UsageError):
                    self.model.model.get_weights()

    save = keras.callbacks.ModelCheckpoint("model.keras")
    weights = keras.callbacks.ModelCheckpoint("model.weights.h5", save_weights_only=True)
    losses = fit(model, data, callbacks=[Read(), save, weights], epochs=4)["loss"]
    assert losses[-1] < losses[0]
    for weight in model.model.get_weights():
        rows = strategy.extended.group.all_gather_stacked(weight)
        np.testing.assert_array_equal(rows[0], rows[1])
    saved = keras.models.load_model(pathlib.Path("model.keras"))
    assert_close(saved.model.get_weights(), model.model.get_weights(), 0)
    model.unpipelined().save("plain.keras")  # it was made in the scope, and never compiled


class Stop(keras.callbacks.Callback):
    """Ends an epoch in its middle, and the next `fit` by an error."""

    def __init__(self, raises):
        super().__init__()
        self.raises = raises

    def on_train_batch_end(self, batch, logs=None):
        if batch == 4 and self.raises:
            raise InterruptedError
        self.model.stop_training |= batch == 4


def stopped(model, data):
    """Minibatches are in flight between the stages when `fit` ends."""
    fit(model, data, callbacks=[Stop(raises=False)], validation_data=data)
    with pytest.raises(InterruptedError):
        fit(model, data, callbacks=[Stop(raises=True)])
    loss = model.evaluate(*data, batch_size=4, verbose=0)[0]
    fit(compiled(model), data)
    return model.model.get_weights(), loss


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_interrupted_minibatches_are_dropped_on_all_ranks():
    data = some_data(samples=48)
    strategy, model = over(2, schedule="spectrain")
    with strategy.scope():
        weights, loss = stopped(model, data)
    expected = tfdist_reference(
        "stopped",
        lambda: stopped(
            compiled(PipelineModel(chain(), ["CPU:0"] * 4, "spectrain", balance="parameters")), data
        ),
    )
    assert_close(weights, expected[0])
    np.testing.assert_allclose(loss, expected[1], rtol=1e-4)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_inputs_and_labels_are_those_of_the_first_rank():
    """The others read something else, as where data are changed at random."""
    data = some_data(samples=48)
    strategy, model = over(2, branching, "1f1b")
    fit(
        model,
        data if strategy.is_chief else [np.zeros_like(array) for array in data],
        batch_size=12,
    )
    expected = plain_reference(
        "first rank's data", lambda: weights_and_logs(compiled(branching()), data, batch_size=12)
    )
    assert_close(model.model.get_weights(), expected[0])


def looked_up():
    """A stage that makes whole numbers, and the next one that looks them up."""
    inputs = keras.Input((6,), dtype="int32")
    x = keras.layers.Reshape((6,))(inputs)
    x = keras.layers.Flatten()(keras.layers.Embedding(4, 2, embeddings_initializer="ones")(x))
    return keras.Model(inputs, keras.layers.Dense(1, kernel_initializer="ones")(x))


@pytest.mark.slow
def test_integers_cross_stages():
    data = np.random.default_rng(0).integers(4, size=(16, 6)), np.ones((16, 1))
    mine = compiled(PipelineModel(looked_up(), ["CPU:0"] * 2, "gpipe", 2, [1, 3]))
    plain = fit_plain("looked up", lambda: compiled(looked_up()), data)
    fit(mine, data)
    assert_close(mine.model.get_weights(), plain.get_weights())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_half_precision_skips_a_step_on_all_ranks_or_none():
    """The first loss scale is too high for the gradients of some stages."""
    keras.mixed_precision.set_global_policy("mixed_float16")
    data = some_data(samples=48)
    optimizer = LossScaleOptimizer(keras.optimizers.SGD(0.01), initial_scale=2.0**20)
    strategy, model = over(2, schedule="1f1b", optimizer=optimizer)
    fit(model, data, batch_size=12)
    scales = strategy.extended.group.all_gather_stacked(np.array([optimizer.scale]))
    assert scales[0] == scales[1] < 2.0**20
    steps = strategy.extended.group.all_gather_stacked(
        np.array([int(model.optimizer.iterations.numpy())])
    )
    assert steps[0] == steps[1]
    with refused(IncompatibleFeaturesError, async_pipeline="stale", loss_scaling=...):
        fit(over(2, schedule="stale")[1], data)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_what_cannot_go_over_ranks_is_refused():
    L = keras.layers
    with refused(InvalidArgumentError, pipelined=3, ranks=2):
        tfdist.HierarchicalStrategy(pipelined=3)
    with tfdist.HierarchicalStrategy(pipelined=2).scope():
        with refused(UnsupportedError, stage=1) as caught:
            PipelineModel(
                keras.Sequential([keras.Input((4,)), L.Dense(4), L.ReLU()]), balance=[1, 1]
            )
        assert caught.value.received["layers"][0].startswith("re_lu")
        with refused(InvalidArgumentError, stages=2, layers=1):
            PipelineModel(keras.Sequential([keras.Input((4,)), L.Dense(4)]))
    with refused(InvalidArgumentError, batch_size=3, microbatches=4):
        fit(over(2, schedule="1f1b", microbatches=4)[1], some_data(samples=8), batch_size=3)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "horovod"))
def test_horovod_is_refused_for_lack_of_point_to_point_messages():
    with refused(IncompatibleFeaturesError, horovod=True, pipeline_over_ranks=2):
        tfdist.HierarchicalStrategy(pipelined=2)


def by_policy(dataset, policy):
    """The rows of `some_data` that a dataset of batches of indices names."""
    options = tf.data.Options()
    data = some_data(48)
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy[policy]
    return dataset.map(lambda rows: tuple(tf.gather(array, rows) for array in data)).with_options(
        options
    )


def assert_trains_on(batches, model, dataset):
    def plain():
        rows = tf.data.Dataset.from_generator(
            lambda: batches, output_signature=tf.TensorSpec([None], tf.int32)
        )
        return weights_and_logs(
            compiled(chain(), keras.optimizers.SGD(0.1)), [by_policy(rows, "AUTO")], batch_size=None
        )

    warnings.filterwarnings("ignore", "Your input ran out of data")
    weights, logs = plain_reference(f"rows {batches}", plain)
    model.model.set_weights(chain().get_weights())
    history = fit(model, [dataset], batch_size=None)
    assert_close(model.model.get_weights(), weights)
    assert_close([history[name] for name in logs], logs.values(), 1e-4)


@pytest.mark.slow
@on_ranks(Layout(4, 1, "mpi"))
def test_each_pipeline_reads_its_own_data():
    """The second pipeline has one sample for two micro-batches, and then none.

    `LocalSGD(1)` is synchronous SGD.
    """
    for sync, schedule in ((None, "gpipe"), (tfdist.sync.LocalSGD(1), "1f1b")):
        strategy = tfdist.HierarchicalStrategy(pipelined=2, sync=sync)
        with strategy.scope():
            model = compiled(
                PipelineModel(chain(), None, schedule, 2, "parameters"), keras.optimizers.SGD(0.1)
            )
        for name, rows in (("a", range(11)), ("b", range(20, 25))) if strategy.is_chief else ():
            np.savetxt(name, rows, "%d")
        lines = tf.data.Dataset.from_tensor_slices(["a", "b"]).flat_map(tf.data.TextLineDataset)
        files = by_policy(
            lines.map(lambda line: tf.strings.to_number(line, tf.int32)).batch(8), "FILE"
        )
        assert_trains_on([[0, 1, 2, 3, 20, 21, 22, 23], [4, 5, 6, 7, 24], [8, 9, 10]], model, files)
        if sync is None:
            batches = [list(range(8)), list(range(8, 12))]
            rows = tf.data.Dataset.range(12)
            assert_trains_on(
                batches, model, by_policy(rows.shard(4, strategy.rank).batch(2), "OFF")
            )
            assert_trains_on(batches, model, by_policy(rows.batch(8), "AUTO"))
    with refused(UnsupportedError, sample_shapes=[(1,), (2,)], ranks=(0, 1)):
        join_batches(tf.ones([2, strategy.rank + 1]), model._hidden.owners, strategy.extended.group)


@pytest.mark.slow
@on_ranks(Layout(4, 1, "mpi"))
def test_pipelines_without_data_change_no_trainable_weight():
    """Only the last stage of one pipeline has data; batch statistics of no samples are NaN."""
    data = some_data(12)
    for build, schedule in ((with_statistics, "gpipe"), (chain, "stash")):
        strategy, model = over(2, build, schedule, microbatches=1)
        own = tf.data.Dataset.from_tensor_slices(data).batch(4).take(3 * (strategy.rank == 3))
        fit(
            model,
            [strategy.distribute_datasets_from_function(lambda context, own=own: own)],
            batch_size=None,
        )

        def one_process(build=build, schedule=schedule):
            fit(
                alone := compiled(PipelineModel(build(), ["CPU:0"] * 2, schedule, 1, "parameters")),
                data,
            )
            return [weight.numpy() for weight in alone.trainable_weights]

        assert_close(
            [weight.numpy() for weight in model.trainable_weights],
            tfdist_reference(f"one reader, {schedule}", one_process),
            1e-4,
        )
        assert all(np.isfinite(weight).all() for weight in model.get_weights())

"""What Horovod cannot be the oracle for: errors in place of hangs, and tfdist's own features."""

import argparse
import copy
import tempfile
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
import tfdist.horovod.tensorflow as hvd
import tfdist.horovod.tensorflow.keras as hvd_keras
from tests.horovod_api import parts
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tfdist.errors import (
    CheckpointError,
    CompilationError,
    RankMismatchError,
    UnsupportedError,
    UsageError,
)

TWO = Layout(2, 1, "tensorflow")


@pytest.fixture
def initialized():
    hvd.init()
    yield
    hvd.shutdown()


@on_ranks(TWO)
def test_unequal_numbers_of_steps_raise_on_all_ranks():
    hvd.init()
    model = parts.network(0)
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD()), "mse")
    x, y = parts.samples(0, 8 + 4 * hvd.rank())
    with pytest.raises(RankMismatchError, match="steps_per_epoch.*the logs loss.*reduce gradients"):
        model.fit(x, y, 4, callbacks=[hvd_keras.callbacks.MetricAverageCallback()], verbose=0)


@on_ranks(TWO)
def test_collectives_that_differ_raise_on_all_ranks():
    hvd.init()
    rank = hvd.rank()
    assert int(hvd.join()) == int(tf.function(hvd.join)()) == 1
    of_any_length = tf.function(lambda x: hvd.allreduce(x), input_signature=[tf.TensorSpec([None])])
    calls = [
        lambda: hvd.allreduce(1.0) if rank else hvd.join(),
        lambda: hvd.allreduce([1, 1.0][rank]),
        lambda: hvd.allreduce(1.0, name=f"metric {rank}"),
        lambda: hvd.broadcast(1.0, rank),
        lambda: hvd.allgather(tf.ones((1, rank + 1))),
        lambda: of_any_length(tf.ones(rank + 1)),
        lambda: hvd.SyncBatchNormalization()(tf.ones((2, rank + 1)), training=True),
    ]
    for call in calls:
        with pytest.raises(RankMismatchError) as raised:
            call()
        assert isinstance(raised.value, tf.errors.FailedPreconditionError)
        assert "was about to" in raised.value.message
        assert str(copy.copy(raised.value)) == str(raised.value)


@on_ranks(TWO)
def test_what_the_script_has_reduced_is_not_summed_again():
    hvd.init()
    weight = tf.Variable([0.0])
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0), op=hvd.Sum)
    own = tf.constant([hvd.rank() + 1.0])
    hvd.allreduce(1.0)  # as of a loss
    optimizer.apply_gradients([(own, weight)])
    total = hvd.allreduce(own, op=hvd.Sum)
    optimizer.apply_gradients([(total, weight)])
    with refused(UnsupportedError, op="Sum"):
        optimizer.apply_gradients([(2 * total, weight)])
    assert weight.numpy() == [-6]

    counts = tf.IndexedSlices(tf.constant([3]), tf.constant([hvd.rank()]))
    assert hvd.allreduce(counts).values.numpy().tolist() == [1.5, 1.5]


@on_ranks(TWO)
def test_broadcasts_reach_plain_variables_and_can_be_waited_for():
    hvd.init()

    def own():
        return tf.Variable(hvd.rank() + 1.0, trainable=False)

    # Its first batch builds it.
    dense = keras.layers.Dense(1, use_bias=False, kernel_initializer="ones")
    dense.scale, dense.others = own(), {"first": [own()]}
    if hasattr(keras, "ops"):
        dense.label = tf.Variable("is left alone", trainable=False)
    model = keras.Sequential([dense])
    optimizer = keras.optimizers.SGD(0.01)
    model.compile(hvd.DistributedOptimizer(optimizer, backward_passes_per_step=2), "mse")
    callbacks = [hvd_keras.callbacks.BroadcastGlobalVariablesCallback(0)]
    model.fit(
        tf.fill([8, 1], hvd.rank() + 1.0), tf.zeros([8, 1]), 2, callbacks=callbacks, verbose=0
    )
    assert dense.kernel.numpy().item() == pytest.approx(0.81)
    assert dense.scale.numpy() == dense.others["first"][0].numpy() == 1

    weight = own()

    @tf.function
    def read_after_broadcast():
        with tf.control_dependencies([hvd.broadcast_variables([weight], 1)]):
            return weight + 0

    assert read_after_broadcast() == 2


@on_ranks(TWO)
def test_a_collective_on_one_rank_raises_when_the_others_end():
    hvd.init()
    if hvd.rank() == 0:
        with pytest.raises(RankMismatchError, match="rank 1 left"):
            hvd.allreduce(1.0)


@pytest.mark.slow(except_for=["tensorflow-2x1"])
@on_ranks(TWO, Layout(2, 1, "horovod"))
def test_settings_and_seeds_stay_those_of_the_rank():
    hvd.init()
    tf.config.threading.set_inter_op_parallelism_threads(3)
    tf.config.threading.set_intra_op_parallelism_threads(3)
    keras.utils.set_random_seed(hvd.rank())
    model = parts.network(hvd.rank(), keras.layers.Dropout(0.5))
    hvd.broadcast_variables(model.variables, 0)
    x, _ = parts.samples(0)
    assert np.array_equal(*hvd.allgather_object(model(x)))
    assert not np.array_equal(*hvd.allgather_object(model(x, training=True)))
    assert hvd.broadcast_object(argparse.Namespace(rank=hvd.rank()), 1).rank == 1


@pytest.mark.every_stack
@on_ranks(TWO)
def test_lars_takes_the_steps_of_one_process_and_is_saved_as_itself():
    hvd.init()
    x, y = parts.samples(0)

    def train(wrap, own, batch_size):
        model = parts.network(0)
        model.compile(wrap(tfdist.optimizers.LARS(0.5, trust_coefficient=0.1, clipnorm=0.2)), "mse")
        warmup = hvd_keras.callbacks.LearningRateWarmupCallback(0.5, 2)
        model.fit(x[own], y[own], batch_size, 2, shuffle=False, callbacks=[warmup], verbose=0)
        return model

    with mock.patch("tfdist.horovod.callbacks.base.size", return_value=1):  # it trains alone
        alone = train(lambda optimizer: optimizer, slice(None), 8)
    model = train(hvd.DistributedOptimizer, slice(hvd.rank(), None, 2), 4)
    np.testing.assert_allclose(parts.weights_of(model), parts.weights_of(alone), atol=1e-5)
    model.save(path := f"{tempfile.mkdtemp()}/model.keras")
    loaded = keras.models.load_model(path).optimizer
    assert (type(loaded), loaded.momentum) == (tfdist.optimizers.LARS, 0.9)


@pytest.mark.every_stack
@on_ranks(TWO)
def test_gradients_count_once_with_any_pair_of_tape_and_optimizer():
    hvd.init()

    def step(wrap_tape, op, change=lambda gradient: gradient):
        weight = tf.Variable(0.0)
        with tf.GradientTape() as tape:
            loss = -weight * (hvd.rank() + 1)
        gradient = (hvd.DistributedGradientTape(tape, op=op) if wrap_tape else tape).gradient(
            loss, weight
        )
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0), op=op)
        optimizer.apply_gradients([(change(gradient), weight)])
        return float(weight)

    assert step(False, hvd.Sum) == step(True, hvd.Sum) == 3
    assert step(True, hvd.Average, lambda gradient: 2 * gradient) == 3
    with refused(UnsupportedError, op="Sum"):
        step(True, hvd.Sum, lambda gradient: 2 * gradient)


@on_ranks(TWO)
def test_slices_that_the_script_has_clipped_are_gathered_once():
    hvd.init()

    def step(change):
        table, bias = tf.Variable(tf.zeros((2, 1))), tf.Variable(0.0)
        with hvd.DistributedGradientTape(tf.GradientTape()) as tape:
            loss = -(6.0, 8.0)[hvd.rank()] * tf.gather(table, [hvd.rank()]) - bias
        gradients, _ = tf.clip_by_global_norm(tape.gradient(loss, [table, bias]), 100.0)
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0, clipnorm=1.0))
        optimizer.apply_gradients(zip(change(gradients), [table, bias]))
        return [*table[:, 0], bias.numpy()]

    np.testing.assert_allclose(step(lambda gradients: gradients), [0.6, 0.8, 1], 1e-5)
    with refused(UnsupportedError, op="Average"):
        step(tf.function(lambda gradients: gradients))


@on_ranks(TWO)
def test_a_custom_loop_calls_the_batch_hooks_by_their_short_names():
    hvd.init()
    model = parts.network(hvd.rank())
    model.compile(keras.optimizers.SGD(1.0), "mse")
    broadcast = hvd_keras.callbacks.BroadcastGlobalVariablesCallback(0)
    warmup = hvd_keras.callbacks.LearningRateWarmupCallback(1.0, 1, steps_per_epoch=2)
    schedule = hvd_keras.callbacks.LearningRateScheduleCallback(1.0, lambda epoch: 0.25)
    for callback, rate in ((broadcast, 1), (warmup, 0.75), (schedule, 0.25)):
        callback.set_model(model)
        callback.on_batch_begin(0)
        assert model.optimizer.learning_rate.numpy() == rate
        callback.on_batch_end(0)
    assert np.array_equal(parts.weights_of(model), parts.weights_of(parts.network(0)))


def test_fit_calls_the_batch_hooks_of_a_subclass(initialized):
    calls = []

    class Recording(hvd_keras.callbacks.LearningRateWarmupCallback):
        def on_batch_begin(self, batch, logs=None):
            calls.append("begin")

        def on_batch_end(self, batch, logs=None):
            calls.append("end")

    model = parts.network(0)
    model.compile("sgd", "mse")
    model.fit(*parts.samples(0), callbacks=[Recording(0.1)], verbose=0)
    assert calls == ["begin", "end"]


@pytest.mark.every_stack
@on_ranks(TWO)
def test_copies_of_an_optimizer_keep_reducing():
    hvd.init()
    original = hvd.DistributedOptimizer(parts.optimizers.SGD(1.0), op=hvd.Sum)

    def step(optimizer):
        weight = tf.Variable(0.0)
        optimizer.apply_gradients([(tf.constant(-1.0 - hvd.rank()), weight)])
        return float(weight)

    assert step(original.from_config(original.get_config())) == 3
    assert step(original.__class__.from_config(original.get_config())) == 3
    assert step(type(original)(learning_rate=2.0)) == 6
    assert step(copy.deepcopy(original)) == 3
    assert step(hvd.DistributedOptimizer(original)) == 1.5
    assert step(parts.optimizers.SGD(1.0)) == 1 + hvd.rank()


@pytest.mark.every_stack
def test_an_optimizer_is_serialized_as_the_one_that_was_wrapped(initialized):
    class Custom(keras.optimizers.SGD):
        pass

    for cls in (keras.optimizers.Adam, parts.optimizers.SGD, tfdist.optimizers.LARS, Custom):
        plain = cls(0.5)
        distributed = hvd.DistributedOptimizer(plain)
        for serialize in (keras.optimizers.serialize, keras.saving.serialize_keras_object):
            assert serialize(distributed) == serialize(plain)


@pytest.mark.slow
@on_ranks(Layout(4, 1, "tensorflow"))
def test_fp16_rounds_gradients_between_hosts():
    host = mock.Mock(gethostname=lambda: f"127.0.0.{1 + this_rank() // 2}")
    with mock.patch("tfdist.comm.backends.control_plane.socket", host):
        hvd.init()
        hvd.join()
    assert (hvd.cross_rank(), hvd.local_rank()) == divmod(hvd.rank(), 2)
    assert (hvd.cross_size(), hvd.local_size()) == (2, 2)
    slopes = np.random.default_rng(0).normal(size=(4, 20_000)).astype("float32")
    weight = tf.Variable(slopes[0])

    def error(compression):
        with hvd.DistributedGradientTape(tf.GradientTape(), compression=compression) as tape:
            loss = weight * slopes[hvd.rank()]
        return tf.reduce_max(tf.abs(tape.gradient(loss, weight) - slopes.mean(0)))

    for function in (error, tf.function(error), tf.function(error, jit_compile=True)):
        assert function(hvd.Compression.none) < 1e-6 < function(hvd.Compression.fp16) < 5e-3


@pytest.mark.slow
@on_ranks(TWO)
def test_a_compiled_function_whose_first_call_has_no_collective_cannot_gain_one():
    hvd.init()
    function = tf.function(lambda x, shares: hvd.allreduce(x) if shares else -x, jit_compile=True)
    assert function(tf.ones([]), False) == -1
    with refused(CompilationError):
        function(tf.ones([]), True)


def test_what_is_missing_is_refused_by_name(initialized):
    calls = {
        "elastic": lambda: hvd_keras.elastic,
        "ProcessSet": lambda: hvd.ProcessSet,
        "process_sets": lambda: hvd.init(process_sets="dynamic"),
        "comm": lambda: hvd.init(comm=[1]),
        "process_set": lambda: hvd.allreduce(1.0, process_set=[0]),
        "Adasum": lambda: hvd.DistributedOptimizer(keras.optimizers.SGD(), op=hvd.Adasum),
    }
    for name, call in calls.items():
        with refused(UnsupportedError, name=name):
            call()
    assert not hasattr(hvd, "elastic")
    slices = tf.IndexedSlices(tf.ones(1), tf.constant([0]))
    for op in (hvd.Adasum, hvd.Max):
        with pytest.raises(UnsupportedError) as raised:
            hvd.allreduce(slices, op=op)
        assert isinstance(raised.value, NotImplementedError)
    with pytest.raises(tf.errors.FailedPreconditionError, match="scalar"):
        hvd.allgather(1.0)
    if hasattr(keras, "ops"):
        with refused(UnsupportedError, backward_passes_per_step=2):
            hvd.DistributedOptimizer(keras.optimizers.SGD(use_ema=True), backward_passes_per_step=2)
    with refused(UnsupportedError, optimizer="DGC"):
        hvd.DistributedOptimizer(tfdist.optimizers.DGC())
    with refused(UnsupportedError, inner_optimizer="SGD"):
        tfdist.optimizers.GlobalClip(hvd.DistributedOptimizer(keras.optimizers.SGD()), clipnorm=1.0)
    with refused(UnsupportedError, hosts="a:2"):
        hvd.run(print, hosts="a:2")


@pytest.mark.skipif(not hasattr(keras, "ops"), reason="Keras 2 restores the optimizer")
def test_a_model_from_an_h5_file_keeps_the_state_of_its_optimizer(initialized, tmp_path):
    import h5py

    path = tmp_path / "model.h5"
    model = parts.network(0)
    model.compile(hvd.DistributedOptimizer(keras.optimizers.Adam()), "mean_squared_error")
    model.save(path)
    assert int(hvd_keras.load_model(path).optimizer.iterations) == 0

    model.fit(*parts.samples(0), verbose=0)
    model.save(path)
    loaded = hvd_keras.load_model(path)
    for one in (model, loaded):
        one.fit(*parts.samples(0), shuffle=False, verbose=0)
    for ours, expected in zip(loaded.get_weights(), model.get_weights(), strict=True):
        np.testing.assert_allclose(ours, expected, atol=1e-6)
    assert int(loaded.optimizer.iterations) == int(model.optimizer.iterations)

    with h5py.File(path, "r+") as file:  # Keras 2 does not save the learning rate
        attributes = file["optimizer_weights"].attrs
        attributes["weight_names"] = np.delete(attributes["weight_names"], 1)
    with refused(CheckpointError, path=str(path)):
        hvd_keras.load_model(path)


@pytest.mark.every_stack
@on_ranks(TWO)
def test_fit_refuses_an_optimizer_that_does_not_reduce():
    hvd.init()

    class CustomStep(keras.Sequential):
        def train_step(self, data):
            return super().train_step(data)

    def is_refused(model, callback=None):
        callback = callback or hvd_keras.callbacks.BroadcastGlobalVariablesCallback(0)
        try:
            model.fit(*parts.samples(hvd.rank()), callbacks=[callback], verbose=0)
        except UsageError as error:
            return error.received["callback"] == type(callback).__name__
        return False

    model = parts.network(0)
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD()), "mse")
    assert not is_refused(model)
    with tempfile.TemporaryDirectory() as folder:
        model.save(f"{folder}/model.keras")
        plain = keras.models.load_model(f"{folder}/model.keras")
        assert is_refused(plain)
        assert is_refused(plain, hvd_keras.callbacks.MetricAverageCallback())
        assert is_refused(plain, hvd_keras.callbacks.LearningRateWarmupCallback(0.1))
        assert not is_refused(hvd_keras.load_model(f"{folder}/model.keras"))
    model.compile(keras.optimizers.SGD(), "mse")  # as for fine-tuning
    assert is_refused(model)
    custom = CustomStep([parts.network(0)])
    custom.compile(keras.optimizers.SGD(), "mse")
    assert not is_refused(custom)

    class Delegating(keras.optimizers.SGD):
        def apply_gradients(self, pairs, **kwargs):
            return inner.apply_gradients(pairs)

    inner = hvd.DistributedOptimizer(keras.optimizers.SGD())
    delegating = parts.network(0)
    delegating.compile(Delegating(), "mse")
    assert not is_refused(delegating)

    class Reducing(keras.optimizers.SGD):
        def apply_gradients(self, pairs, **kwargs):
            return super().apply_gradients([(hvd.allreduce(one), weight) for one, weight in pairs])

    reducing = parts.network(0)
    reducing.compile(Reducing(), "mse")
    assert not is_refused(reducing)

    in_a_loop = parts.network(0)
    in_a_loop.compile(keras.optimizers.SGD(momentum=0.9), "mse")
    in_a_loop.make_train_function()  # as momentum correction does
    broadcast = hvd_keras.callbacks.BroadcastGlobalVariablesCallback(0)
    broadcast.set_model(in_a_loop)
    broadcast.on_batch_end(0)
    assert broadcast.broadcast_done


def test_the_two_apis_are_never_mixed(initialized):
    with refused(UsageError, earlier="hvd.init"):
        tfdist.distribute()
    hvd.shutdown()
    with refused(UsageError, is_initialized=False):
        hvd.rank()
    with tfdist.HierarchicalStrategy().scope(), refused(UsageError, strategy=...):
        hvd.init()


@pytest.mark.slow
def test_run_returns_the_result_of_each_rank():
    def function(first, *, second):
        hvd.init()
        return hvd.rank(), int(hvd.allreduce(first + second, op=hvd.Sum))

    assert hvd.run(function, (1,), {"second": 2}, np=2, use_gloo=True) == [(0, 6), (1, 6)]


@pytest.mark.slow
@pytest.mark.parametrize("jit", [False, True])
def test_every_optimizer_sums_slices_with_equal_indices(initialized, jit):
    class LazySign(keras.optimizers.SGD):
        def update_step(self, gradient, variable, *learning_rate):
            variable.scatter_sub(tf.IndexedSlices(tf.sign(gradient.values), gradient.indices))

    for optimizer in (LazySign(), keras.optimizers.Adagrad(1.0, 0.0)):
        table = tf.Variable(tf.zeros((3, 1)))

        def step(indices, table=table, optimizer=optimizer):
            slices = tf.IndexedSlices([[3.0], [-1.0], [-1.0]], indices, tf.constant([3, 1]))
            optimizer.apply_gradients([(hvd.allreduce(slices), table)])

        tf.function(step, jit_compile=jit)(tf.constant([2, 0, 2]))
        np.testing.assert_allclose(table[:, 0], [1, 0, -1], atol=1e-5)

"""`LargeBatch` trains as the optimizers and callbacks that it stands for."""

import logging
import math
import tempfile

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.restarts import in_one_process
from tfdist import callbacks
from tfdist.callbacks import LargeBatch
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.integration.tensorflow_settings import disable_arithmetic_optimizer
from tfdist.optimizers import DGC, GradientAccumulation, LARS

X = np.random.default_rng(0).normal(size=(250, 40)).astype("float32")
Y = np.tanh(X[:, :1] - X[:, 1:2])
EPOCHS = 10
UPDATES = 160  # at a batch size of 16


def build(optimizer=None, momentum=0.99):
    keras.utils.set_random_seed(0)
    normalization = keras.layers.BatchNormalization(momentum=momentum)
    layers = [keras.layers.Dense(32, "tanh"), normalization, keras.layers.Dense(1)]
    model = keras.Sequential([keras.Input((40,)), *layers])
    model.compile(
        optimizer or keras.optimizers.SGD(0.002, 0.9, clipnorm=5.0), "mse", metrics=["mae"]
    )
    return model


def train(model, *listed, epochs=EPOCHS, **arguments):
    # As a strategy does. Otherwise two traces may round differently, and LARS amplifies that.
    disable_arithmetic_optimizer()
    arguments = {"batch_size": 16, "shuffle": False, "verbose": 0, **arguments}
    model.fit(X, Y, epochs=epochs, callbacks=list(listed), **arguments)
    return np.concatenate([np.ravel(weight) for weight in model.get_weights()])


def by_hand(method):
    """Returns the optimizer, the momentum of batch normalization and the decay, for 16 times 1."""
    cosine = callbacks.CosineAnnealing(EPOCHS)
    if method == "lars":
        # The rate is a float32, and training amplifies the last bit of the coefficient.
        trust = 5 / math.sqrt(UPDATES) * (1 - 0.9) / float(np.float32(0.1))
        return LARS(0.1, trust_coefficient=trust, clipnorm=5.0), 0.6875, cosine
    if method == "dgc":
        sparse = {"sparsity": 1 - 10 / UPDATES, "rampup_steps": 13, "dense_below": 1024}
        return DGC(4 * 0.002, clipnorm=5.0, **sparse), 0.6875, cosine
    optimizer = keras.optimizers.SGD(8 * 0.002, 0.9, clipnorm=5.0)
    if method == "ramp":
        return optimizer, 0.5, callbacks.BatchSizeRamp(cosine, max_batch_size=64)
    return optimizer, 0.6875, cosine


def check_method(method):
    optimizer, momentum, decay = by_hand(method)
    expected = train(build(optimizer, momentum), callbacks.LearningRateWarmup(2), decay)
    model = build()
    np.testing.assert_allclose(train(model, LargeBatch(method, 1)), expected, atol=1e-4)
    assert type(model.optimizer) is type(optimizer)
    assert "mae" in model.history.history


@pytest.mark.slow(except_for=["lars", "ramp"])
@pytest.mark.every_stack
@pytest.mark.parametrize("method", ["scaling", "lars", "ramp", "dgc"])
def test_a_method_equals_its_parts(method):
    check_method(method)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_each_method_on_two_ranks():
    with tfdist.HierarchicalStrategy().scope():
        for method in ("scaling", "lars", "ramp", "dgc"):
            check_method(method)


@pytest.mark.slow
def test_the_size_of_the_run_is_that_of_any_input(caplog):
    caplog.set_level(logging.INFO, "tfdist")

    class Batches(keras.utils.Sequence):
        def __len__(self):
            return 3

        def __getitem__(self, index):
            return X[:10], Y[:10]

    samples = tf.data.Dataset.from_tensor_slices((X, Y))
    accumulating = GradientAccumulation(keras.optimizers.SGD(0.01), 2)
    for text, optimizer, arguments in (
        ("4 updates of 100", None, {"x": X, "y": Y, "batch_size": 100, "validation_split": 0.2}),
        ("6 updates of 100", None, {"x": samples.batch(100)}),
        ("8 updates of 7", None, {"x": samples.repeat().batch(7), "steps_per_epoch": 4}),
        ("6 updates of 10", None, {"x": Batches()}),
        ("5 updates of 100", accumulating, {"x": samples.batch(50)}),
    ):
        caplog.clear()
        recipe = [LargeBatch("scaling", 10)]
        build(optimizer).fit(**arguments, epochs=2, shuffle=False, verbose=0, callbacks=recipe)
        assert f"for {text} samples" in caplog.text
        assert len(recipe) == 1
    ramp = LargeBatch("ramp", 10)
    build().fit(
        tfdist.data.rampable(samples, 50), epochs=2, shuffle=False, verbose=0, callbacks=[ramp]
    )
    assert "for 10 updates of 50 samples" in caplog.text
    with refused(UnsupportedError, steps_per_epoch=None):
        build().fit(samples.filter(lambda x, y: True).batch(8), callbacks=recipe)


@pytest.mark.every_stack
def test_lars_takes_the_place_within_wrappers_and_is_saved(tmp_path):
    inner = GradientAccumulation(keras.optimizers.Adam(), 2)
    model = build(tfdist.mixed_precision.LossScaleOptimizer(inner))
    train(model, LargeBatch("lars"), epochs=2)
    model.save(tmp_path / "model.keras")
    for one in (model, keras.models.load_model(tmp_path / "model.keras")):
        lars = one.optimizer.inner_optimizer.inner_optimizer
        assert type(lars) is LARS
        assert lars.trust_coefficient == pytest.approx(5 / 4)


def test_arguments_and_the_scripts_own_parts_take_precedence():
    decay = callbacks.StepDecay({1: 0.5})
    expected = train(build(LARS(0.3, trust_coefficient=0.02), 0.7), decay, epochs=2)
    recipe = LargeBatch("lars", rate_factor=3, warmup_epochs=0, batch_norm_momentum=0.7)
    actual = train(build(LARS(trust_coefficient=0.02)), recipe, decay, epochs=2)
    np.testing.assert_allclose(actual, expected, atol=1e-5)

    model = build(LARS())
    train(model, LargeBatch("lars", trust_coefficient=0.05), epochs=1)
    assert model.optimizer.trust_coefficient == 0.05


@pytest.mark.slow
@pytest.mark.parametrize("method", ["lars", "ramp", "dgc"])
def test_a_resumed_run_keeps_its_values(method, tmp_path):
    def stop(epoch, logs):
        if epoch == 4:
            raise KeyboardInterrupt

    expected = train(build(), LargeBatch(method, 1), callbacks.CheckpointAndResume(tmp_path))
    with tempfile.TemporaryDirectory() as folder:
        stopper = keras.callbacks.LambdaCallback(on_epoch_begin=stop)
        with pytest.raises(KeyboardInterrupt):
            train(build(), LargeBatch(method, 1), callbacks.CheckpointAndResume(folder), stopper)
        # Another base batch size would give another rate.
        actual = train(build(), LargeBatch(method, 2), callbacks.CheckpointAndResume(folder))
        np.testing.assert_allclose(actual, expected, atol=1e-4)

        longer = build()
        train(longer, callbacks.CheckpointAndResume(folder), LargeBatch(method, 1), epochs=20)
    optimizer, momentum, _ = by_hand(method)
    assert longer.layers[1].momentum == momentum
    for name in ("trust_coefficient", "sparsity"):
        assert getattr(longer.optimizer, name, 0) == pytest.approx(getattr(optimizer, name, 0))


@pytest.mark.slow
@pytest.mark.parametrize("method", ["scaling", "ramp"])
def test_a_rollback_is_not_taken_for_the_decay(method):
    rollback = callbacks.RollbackOnDivergence()
    model = build()
    actual = train(model, LargeBatch(method, 1), rollback, epochs=4)
    np.testing.assert_allclose(actual, train(build(), LargeBatch(method, 1), epochs=4), atol=1e-5)
    assert rollback.model is model


@pytest.mark.slow
@pytest.mark.every_stack
@pytest.mark.parametrize("method", ["lars", "dgc"])
def test_a_trial_leaves_no_values_to_the_next_fit(method):
    model = build()
    train(model, LargeBatch(method, 1), epochs=1)
    train(model, LargeBatch(method, 1))
    optimizer, momentum, _ = by_hand(method)
    assert model.layers[1].momentum == momentum
    for name in ("trust_coefficient", "sparsity", "rampup", "rampup_steps"):
        assert getattr(model.optimizer, name, 0) == pytest.approx(getattr(optimizer, name, 0))


@pytest.mark.slow
def test_more_epochs_are_no_change_of_the_script(tmp_path, caplog):
    with in_one_process():
        for epochs in (8, 12):
            model = build()
            train(
                model,
                LargeBatch("lars"),
                callbacks.CheckpointAndResume(tmp_path, restore_history=False),
                epochs=epochs,
            )
    assert model.history.epoch == [8, 9, 10, 11]
    assert "changed" not in caplog.text


def test_resuming_at_another_batch_size_chooses_another_rate(tmp_path):
    for epochs, batch_size, factor in ((1, 64, 16), (2, 4, 4)):
        recipe = LargeBatch("scaling", 1)
        saver = callbacks.CheckpointAndResume(tmp_path, allow_changes=True)
        train(build(), recipe, saver, epochs=epochs, batch_size=batch_size)
        assert recipe.factor(0) == factor


@pytest.mark.every_stack
def test_dgc_keeps_what_is_excluded_from_weight_decay():
    optimizer = keras.optimizers.SGD(0.01, weight_decay=0.1)
    optimizer.exclude_from_weight_decay(var_names=["bias"])
    model = build(optimizer)
    train(model, LargeBatch("dgc", 1), epochs=1)
    decays = [model.optimizer._use_weight_decay(weight) for weight in model.layers[0].weights]
    assert decays == [True, False]


def test_only_a_trained_optimizer_may_start_at_a_later_epoch():
    model = build()
    with refused(UnsupportedError, initial_epoch=1):
        train(model, LargeBatch("scaling", 1), epochs=2, initial_epoch=1)
    train(model, epochs=1)
    with refused(UnsupportedError, initial_epoch=1):
        train(model, LargeBatch("lars"), epochs=2, initial_epoch=1)
    train(model, LargeBatch("scaling", 1), epochs=2, initial_epoch=1)
    assert model.optimizer.iterations.numpy() == 32


def test_contradictions_are_refused():
    with refused(InvalidArgumentError, max_batch_size=8, batch_size=16):
        train(build(), LargeBatch("ramp", 4, max_batch_size=8))
    with refused(UnsupportedError, trust_coefficient=0.1):
        train(build(DGC(trust_coefficient=0.1)), LargeBatch("dgc", 4))
    with refused(InvalidArgumentError, method="scaling"):
        LargeBatch("scaling")
    with refused(InvalidArgumentError, method="lars"):
        LargeBatch("lars", sparsity=0.9)
    with refused(InvalidArgumentError, sparsity=99):
        LargeBatch("dgc", 32, sparsity=99)
    with refused(UnsupportedError, callback="LearningRateScaling", method="lars"):
        train(build(), LargeBatch("lars"), callbacks.LearningRateScaling(4))
    with refused(UnsupportedError, optimizer="Adam"):
        train(build("adam"), LargeBatch("dgc", 4))
    with refused(UnsupportedError, method="scaling"):
        train(build(LARS()), LargeBatch("scaling", 4))
    schedule = keras.optimizers.schedules.CosineDecay(0.1, 1000)
    with refused(UnsupportedError, optimizer="SGD"):
        train(build(keras.optimizers.SGD(schedule)), LargeBatch("scaling", 4))


def test_known_failures_are_named_before_the_first_step(caplog):
    def stop(batch, logs):
        raise InterruptedError

    def warnings(model, *listed):
        caplog.clear()
        with pytest.raises(InterruptedError):
            train(model, *listed, keras.callbacks.LambdaCallback(on_train_batch_begin=stop))
        return [
            record.getMessage() for record in caplog.records if record.name.endswith("convergence")
        ]

    with tfdist.HierarchicalStrategy().scope():
        (slow,) = warnings(build(LARS(), 0.9))
        assert "at most 0.16 of their norm" in slow
        assert "trust_coefficient=0.4," in slow
        (scaled,) = warnings(build(LARS(), 0.9), callbacks.LearningRateScaling(1))
        assert "by 16" in scaled
        (lagging,) = warnings(build())
        assert "20% of" in lagging
        assert "momentum=0.69" in lagging
        assert not warnings(build(LARS(trust_coefficient=0.4), 0.69))
        assert not warnings(build(), LargeBatch("lars"))

        pretrained = build()
        pretrained.layers[1].moving_mean.assign(np.ones(32, "float32"))
        assert not warnings(pretrained)
        other = keras.optimizers.Adam()
        other.trust_coefficient = 0.001
        assert not warnings(build(other, 0.69))

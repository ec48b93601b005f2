"""The base learning rate survives files, errors and Keras's callbacks."""

import csv
import itertools

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.callbacks.probes import (
    build,
    fit,
    interrupt,
    Interrupted,
    moves,
    push,
    samples,
    weight,
)
from tests.support.harness import Layout, on_ranks
from tfdist import callbacks as ours
from tfdist import HierarchicalStrategy
from tfdist._compat.keras_version import KERAS_3
from tfdist.optimizers import DGC, GradientAccumulation, LARS

SGD = keras.optimizers.SGD
Lambda = keras.callbacks.LambdaCallback
KINDS = [SGD] if KERAS_3 else [SGD, keras.optimizers.legacy.SGD]
HOOKS = ["on_train_batch_begin", "on_train_batch_end", "on_test_begin", "on_epoch_end"]


def rate_of(model):
    return float(np.array(model.optimizer.learning_rate))


@pytest.mark.slow
@pytest.mark.every_stack
@pytest.mark.parametrize("order", [1, -1])
def test_a_file_has_the_base_whenever_it_is_saved(order, tmp_path):
    model = build()

    def saving(hook):
        return lambda *arguments, **keywords: model.save(tmp_path / f"{hook}.keras")

    callbacks = [Lambda(**{hook: saving(hook) for hook in HOOKS}), ours.LearningRateScaling(2)]
    fit(model, callbacks[::order], validation_data=samples().batch(8))
    assert weight(model) == 8
    for hook in HOOKS:
        assert rate_of(keras.models.load_model(tmp_path / f"{hook}.keras", {"push": push})) == 1


def test_the_factor_survives_a_fit_of_another_model_with_the_same_optimizer():
    model = build()
    other = keras.Sequential([keras.Input((1,)), model])
    other.compile(model.optimizer, push)
    seen = []
    probe = Lambda(
        on_epoch_end=lambda epoch, logs: fit(other, [ours.StepDecay({0: 0.25})]),
        on_train_batch_end=lambda batch, logs: seen.append(rate_of(model)),
    )
    fit(model, [ours.StepDecay({0: 0.5}), probe], epochs=2)
    assert seen == [0.5] * 4
    assert rate_of(model) == 1


@pytest.mark.slow
def test_an_error_leaves_the_base():
    model = build()
    for hook in HOOKS:
        callbacks = [ours.LearningRateWarmup(5), Lambda(**{hook: interrupt})]
        with pytest.raises(Interrupted):
            fit(model, callbacks, validation_data=samples().batch(8))
        assert rate_of(model) == 1
    broken = samples().batch(8).map(lambda x, y: (tf.debugging.check_numerics(x / 0, ""), y))
    with pytest.raises(tf.errors.InvalidArgumentError):
        fit(model, [ours.LearningRateWarmup(5)], broken)
    assert rate_of(model) == 1

    model.optimizer.learning_rate = 0.5
    assert moves(model, [ours.StepDecay({9: 0.1})]) == pytest.approx([0.5, 0.5])


@pytest.mark.parametrize("kind", KINDS)
def test_batch_hooks_read_and_change_the_rate_of_the_step(kind):
    model = build(kind(1.0))
    seen = []

    def halve(batch, logs):
        seen.append(rate_of(model))
        if batch:
            model.optimizer.learning_rate.assign(seen[-1] / 2)
        else:
            model.optimizer.learning_rate = seen[-1] / 2

    callbacks = [ours.StepDecay({0: 8}), Lambda(on_train_batch_end=halve)]
    assert moves(model, callbacks, epochs=2) == seen == [8, 4, 2, 1]
    assert rate_of(model) == 1 / 16


@pytest.mark.slow
def test_logs_have_the_rate_that_was_used_and_min_lr_bounds_the_base(tmp_path):
    model = build()
    for order in (1, -1):
        model.optimizer.learning_rate = 1.0
        plateau = keras.callbacks.ReduceLROnPlateau("loss", patience=1, mode="max", min_lr=0.5)
        logger = keras.callbacks.CSVLogger(tmp_path / "log.csv")
        history = fit(model, [*[plateau, ours.StepDecay({0: 0.25})][::order], logger], epochs=3)
        rows = csv.DictReader((tmp_path / "log.csv").read_text().splitlines())
        logged = [float(row["learning_rate" if KERAS_3 else "lr"]) for row in rows]
        assert history["learning_rate"] == logged == [0.25, 0.25, 0.125]


def test_a_custom_loop_may_call_the_hooks_itself():
    model = build()
    warmup = ours.LearningRateWarmup(1, start=0.5)
    warmup.set_model(model)
    warmup.set_params({"steps": 2})
    warmup.on_train_begin()
    for step, batch in enumerate(samples().batch(8)):
        warmup.on_train_batch_begin(step)
        model.train_on_batch(*batch)
    warmup.on_train_end()
    assert (weight(model), rate_of(model)) == (0.5 + 0.75, 1)


@pytest.mark.slow
def test_a_new_fit_does_not_inherit_the_correction_for_a_next_epoch():
    model = build(SGD(1.0, 0.5))
    fit(model, [ours.StepDecay({1: 0.1})])
    assert moves(model, []) == pytest.approx([1.75, 1.875])


@pytest.mark.slow
def test_loading_the_last_checkpoint_does_not_correct_momentum_twice(tmp_path):
    model = build(SGD(1.0, 0.5))
    path = str(tmp_path / "last.weights.h5")
    decay = ours.StepDecay({1: 0.1})
    fit(model, [decay, keras.callbacks.ModelCheckpoint(path, save_weights_only=True)])
    model.load_weights(path)
    seen = moves(model, [decay], initial_epoch=1, epochs=2)
    assert seen == pytest.approx([0.175, 0.1875], rel=1e-5)


@pytest.mark.slow
def test_a_finished_model_is_not_saved_with_the_momentum_of_a_restart():
    model = build(SGD(1.0, 0.5))
    seen = []
    saver = Lambda(on_epoch_end=lambda *_: seen.append(model.optimizer.variables[-1].numpy()))
    last = moves(model, [ours.CosineAnnealing(1), saver], samples().batch(2))[-1]
    assert seen[0].item() == pytest.approx(last, rel=1e-4)


@pytest.mark.slow
def test_a_users_factor_is_not_asked_about_an_epoch_before_it_begins():
    class Table(ours.StepDecay):
        def factor(self, epoch):
            assert epoch < self._epoch + 1
            return 0.5

    assert moves(build(), [Table({0: 1})], epochs=2) == [0.5] * 4


@pytest.mark.slow
def test_a_step_that_a_batch_hook_takes_has_the_same_rate():
    model = build()
    batch = next(iter(samples().batch(8)))
    replay = Lambda(on_train_batch_end=lambda *_, **__: model.train_on_batch(*batch))
    assert moves(model, [ours.StepDecay({0: 0.25}), replay]) == [0.5, 0.5]


def halving():
    return keras.optimizers.schedules.ExponentialDecay(1.0, 1, 0.5)


@pytest.mark.slow(except_for=["SGD-True"])
@pytest.mark.every_stack
@pytest.mark.parametrize(("kind", "is_eager"), list(itertools.product(KINDS, [False, True])))
def test_factors_multiply_a_schedule(kind, is_eager):
    model = build(kind(halving()), run_eagerly=is_eager)
    config = model.optimizer.get_config()
    assert moves(model, []) == [1, 1 / 2]
    history = fit(model, [ours.LearningRateScaling(2)])
    assert weight(model) == 1.5 + 4 / 4 + 4 / 8
    assert history["learning_rate"] == [4 / 8]
    assert moves(model, []) == [1 / 16, 1 / 32]
    assert model.optimizer.get_config() == config


@pytest.mark.slow
def test_steps_count_updates_on_data_of_unknown_length():
    model = build(GradientAccumulation(SGD(1.0), 2))
    data = samples().batch(4).filter(lambda x, y: True)
    history = fit(model, [ours.LearningRateWarmup(4, 0.2, unit="step")], data, epochs=2)
    assert weight(model) == pytest.approx(0.2 + 0.4 + 0.6 + 0.8)
    assert history["learning_rate"] == pytest.approx([0.4, 0.8])


def assert_fits_continue(strategy):
    with strategy.scope():
        model = build(SGD(1.0, 0.5))
    for epoch in range(3):
        fit(model, [ours.StepDecay({1: 0.1, 2: 3})], initial_epoch=epoch, epochs=epoch + 1)
    rates = np.repeat([1, 0.1, 0.3], 2)
    assert weight(model) == pytest.approx(rates @ (2 - 0.5 ** np.arange(6)))


@pytest.mark.slow
def test_one_fit_per_epoch_equals_one_long_fit():
    assert_fits_continue(tf.distribute.get_strategy())


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_on_ranks():
    strategy = HierarchicalStrategy()
    assert_fits_continue(strategy)
    optimizers = [SGD, lambda rate: LARS(rate, 0, 0, None), lambda rate: DGC(rate, 0)]
    for optimizer, is_compiled in zip(optimizers, [True, False, False], strict=True):
        with strategy.scope():
            model = build(optimizer(halving()), jit_compile=is_compiled)
        assert moves(model, [ours.LearningRateScaling(2)]) == [4, 2]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_with_sharded_optimizer_state():
    strategy = HierarchicalStrategy(shard_optimizer=True)
    assert_fits_continue(strategy)
    with strategy.scope():
        model = build(SGD(halving()))
    assert moves(model, [ours.LearningRateScaling(2)]) == [4, 2]

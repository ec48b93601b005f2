"""A run with any built-in callbacks, interrupted at any step, resumes to the undisturbed result.

TFDIST_TEST_INTERRUPTIONS sets the number of random interruptions, and TFDIST_TEST_SEED their draw.
"""

import functools
import logging
import os
import random

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.callbacks.interruptions import (
    assert_same_result,
    EPOCHS,
    Interrupt,
    KERAS_3,
    Script,
    STEPS,
    X,
    Y,
)
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tfdist import callbacks as ours
from tfdist.errors import CheckpointError

KINDS = ("crash", "stop", "preemption")
# Tracing dominates the cost, so one model and one reference serve several interruptions.
INTERRUPTIONS_PER_RUN = 5


def dataset():
    samples = tf.data.Dataset.from_tensor_slices((X, Y)).shuffle(len(X), seed=1)
    return {"x": samples.batch(4, drop_remainder=True), "shuffle": False}


def validated():
    return {**dataset(), "validation_data": (X, -Y)}


def endless():
    return {"x": dataset()["x"].repeat(), "shuffle": False, "steps_per_epoch": STEPS + 1}


def of_unknown_length():
    return {"x": dataset()["x"].filter(lambda x, y: True), "shuffle": False}


def averaging_sgd():
    return keras.optimizers.SGD(0.05, momentum=0.9, use_ema=True, ema_momentum=0.8)


def draw_callbacks(rng, folder):
    """Returns an optimizer, and the constructors of some callbacks that suit it."""
    new = functools.partial
    built_in = keras.callbacks
    makers = [
        new(built_in.CSVLogger, f"{folder}.csv"),
        new(built_in.EarlyStopping, "loss", 9, rng.choice([3, 9]), restore_best_weights=True),
        new(built_in.LearningRateScheduler, lambda epoch, rate: 0.9 * rate),
        new(built_in.ModelCheckpoint, f"{folder}.weights.h5", save_weights_only=True, save_freq=7),
        new(built_in.ReduceLROnPlateau, "loss", 0.5, patience=2, min_delta=9, cooldown=1),
        new(built_in.ProgbarLogger),
        new(built_in.TensorBoard, f"{folder}-board", write_graph=False),
        new(built_in.TerminateOnNaN),
        new(ours.CosineAnnealing, 2, minimum=0.1),
        new(ours.CyclicalLearningRate, 0.2, 1),
        new(ours.LearningRateScaling, 8, batch_size=4),
        new(ours.LearningRateWarmup, 2),
        new(ours.OptimizerRestart, **rng.choice([{"every_epochs": 2}, {"monitor": "loss"}])),
        new(ours.PolynomialDecay, EPOCHS + 1),
        new(ours.RollbackOnDivergence, every_steps=2, rate_factor=0.5),
        new(ours.StepDecay, {2: 0.5}),
        new(ours.StepTime),
    ]
    chosen = rng.sample(makers, rng.randint(1, 6))
    # These trace the step again in each `fit`, so they are drawn less often.
    costly = [
        new(ours.GradientNoise),
        new(ours.NoiseScaleMonitor),
        new(ours.TrainingReport, f"{folder}-report"),
    ]
    if rng.random() < 0.2:
        chosen.extend(rng.choices(costly, weights=[3, 3, 1]))

    kind = rng.choice(["averages", "averages", "adam", "handover", "accumulation"])
    if kind == "adam":
        return keras.optimizers.Adam(0.05), chosen
    if kind == "handover":
        return tfdist.optimizers.RMSpropToSGD(0.05), [*chosen, new(ours.OptimizerHandover, 2, 1)]
    if kind == "accumulation":
        optimizer = tfdist.optimizers.GradientAccumulation(keras.optimizers.SGD(0.05, 0.9), 1)
        return optimizer, [*chosen, new(ours.BatchSizeRamp, {1: 2, 3: 2}, method="accumulate")]
    if KERAS_3 and rng.random() < 0.8:
        chosen.append(new(built_in.SwapEMAWeights, rng.random() < 0.7))
    return averaging_sgd(), chosen


def check_random_run(seed):
    """Interrupts one random run several times; returns how many interruptions took place."""
    rng = random.Random(seed)
    folder = f"run-{seed}"
    optimizer, makers = draw_callbacks(rng, folder)
    rng.shuffle(makers)
    data = rng.choice([dataset, dataset, validated, endless])
    script = Script(optimizer)
    expected = script.start(data, [make() for make in makers])

    options = {"every_epochs": rng.choice([1, 1, 2]), "every_steps": rng.choice([None, 1, 2])}
    checkpoint = functools.partial(ours.CheckpointAndResume, folder, **options)
    makers.insert(rng.randint(0, len(makers)), checkpoint)
    hooks = ["epoch_begin", "batch_begin", "batch_end", "batch_end", "epoch_end"]
    if data is validated:
        hooks.append("test_begin")
    interruptions = []
    for step in sorted(rng.sample(range(EPOCHS * STEPS), INTERRUPTIONS_PER_RUN)):
        position = divmod(step, STEPS)
        rank = rng.choice([None, None, 0, 1])
        interruptions.append(Interrupt(rng.choice(KINDS), *position, rng.choice(hooks), rank))
    names = [make.func.__name__ for make in makers]
    message = f"seed {seed}: {data.__name__}, {options}, {names}, {interruptions}"
    print(message, flush=True)

    for interruption in interruptions:
        callbacks = [make() for make in makers]
        callbacks.insert(rng.randint(0, len(callbacks)), interruption)
        script.start(data, callbacks)
        if not interruption.has_fired:  # training has finished
            break
    assert_same_result(script.start(data, [make() for make in makers]), expected, message)
    return sum(interruption.has_fired for interruption in interruptions)


WANTED = int(os.environ.get("TFDIST_TEST_INTERRUPTIONS", "12"))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), timeout_s=240 + 6 * WANTED)
def test_random_interruptions():
    tfdist.distribute()
    seed = int(os.environ.get("TFDIST_TEST_SEED", "0"))
    count = 0
    while count < WANTED:
        count += check_random_run(seed)
        print(f"{count} interruptions have resumed correctly", flush=True)
        seed += 1


def stateful_callbacks():
    callbacks = [
        keras.callbacks.LearningRateScheduler(lambda epoch, rate: 0.9 * rate),
        keras.callbacks.ReduceLROnPlateau("loss", 0.5, patience=1, min_delta=9),
    ]
    if KERAS_3:
        callbacks.append(keras.callbacks.SwapEMAWeights(swap_on_epoch=True))
    return callbacks


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_stops_and_swapped_averages_resume_to_the_plain_result():
    expected = plain_reference(
        "resuming with averages",
        lambda: Script(averaging_sgd()).start(dataset, stateful_callbacks()),
    )
    tfdist.distribute()
    script = Script(averaging_sgd())

    def start(*others, epochs=EPOCHS, **options):
        checkpoint = ours.CheckpointAndResume("run", **options)
        return script.start(dataset, [*stateful_callbacks(), checkpoint, *others], epochs)

    start(Interrupt("stop", 0, 1), epochs=1)
    start(epochs=1)
    start(Interrupt("stop", 1, STEPS - 1))
    start(Interrupt("crash", 3))
    assert_same_result(start(), expected, tolerance=1e-5)
    assert_same_result(start(), expected, "finished", tolerance=1e-5)
    history, _ = start(restore_history=False)
    assert history == {}


class Reshuffled(keras.utils.Sequence):
    def __init__(self):
        super().__init__()
        self.order = np.arange(len(X))

    def __len__(self):
        return STEPS

    def __getitem__(self, index):
        indices = self.order[4 * index : 4 * index + 4]
        return X[indices], Y[indices]

    def on_epoch_end(self):
        np.random.shuffle(self.order)


@pytest.mark.slow
@pytest.mark.parametrize("steps_per_execution", [1, 2])
def test_stops_with_other_data(steps_per_execution, tmp_path):
    with tfdist.HierarchicalStrategy().scope():
        script = Script(averaging_sgd(), steps_per_execution=steps_per_execution)
    inputs = [lambda: {"x": Reshuffled(), "shuffle": False}]
    if steps_per_execution == 1:
        inputs.append(of_unknown_length)
    for index, data in enumerate(inputs):
        expected = script.start(data, [])
        checkpoint = ours.CheckpointAndResume(tmp_path / str(index))
        for position in ((0, STEPS - 1), (2, 1), (3, STEPS - 1)):
            script.start(data, [checkpoint, Interrupt("stop", *position)])
        assert_same_result(script.start(data, [checkpoint]), expected, data.__name__)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="sharding and SwapEMAWeights need Keras 3")
@on_ranks(Layout(2, 1, "mpi"))
def test_stops_with_sharding_local_steps_and_pipelines():
    from tfdist.pipeline import PipelineModel
    from tfdist.sync import LocalSGD

    def start(strategy, feature, *callbacks, epochs=3):
        keras.utils.set_random_seed(0)
        with strategy.scope():
            layers = [keras.Input((3,)), keras.layers.Dense(2), keras.layers.Dense(1)]
            model = keras.Sequential(layers)
            if feature == "pipelined":
                model = PipelineModel(model, schedule="gpipe")
            model.compile(averaging_sgd(), "mse")
        history = model.fit(**dataset(), epochs=epochs, verbose=0, callbacks=list(callbacks))
        return history.history, model.get_weights()

    features = {"shard_weights": True, "sync": LocalSGD(every_steps=3), "pipelined": 2}
    for feature, value in features.items():
        run = functools.partial(start, tfdist.HierarchicalStrategy(**{feature: value}), feature)
        expected = run()
        checkpoint = ours.CheckpointAndResume(feature)
        run(checkpoint, Interrupt("stop", 0, 1))
        run(checkpoint, epochs=2)
        assert_same_result(run(checkpoint), expected, feature, tolerance=1e-6)
        assert_same_result(run(checkpoint), expected, f"{feature}, finished", tolerance=1e-6)


@pytest.mark.slow
@on_ranks(Layout(1))
def test_the_best_weights_survive_a_preemption_in_the_last_epoch():
    tfdist.distribute()
    script = Script(averaging_sgd())

    def start(*callbacks):
        best = keras.callbacks.EarlyStopping("loss", 9, 9, restore_best_weights=True)
        return script.start(dataset, [*callbacks, best], epochs=2)

    expected = start()
    for folder, others in (("finished", []), ("preempted", [Interrupt("preemption", 1, 3)])):
        checkpoint = ours.CheckpointAndResume(folder)
        start(checkpoint, *others)
        assert_same_result(start(checkpoint), expected, folder)


@pytest.mark.slow
def test_a_changed_schedule_is_reported_as_used(tmp_path, caplog):
    caplog.set_level(logging.INFO, "tfdist")
    weights = []
    for epochs, rate in ((1, 0.1), (2, 0.0)):
        schedule = keras.optimizers.schedules.ExponentialDecay(rate, 10, 0.5)
        with tfdist.HierarchicalStrategy().scope():
            model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
            model.compile(keras.optimizers.SGD(schedule), "mse")
        model.fit(X, Y, epochs=epochs, verbose=0, callbacks=[ours.CheckpointAndResume(tmp_path)])
        weights.append(model.get_weights()[0])
    np.testing.assert_array_equal(*weights)
    assert "The new learning rate schedule is used" in caplog.text
    assert "is kept" not in caplog.text


@pytest.mark.slow
def test_loggers_listed_first_keep_earlier_epochs(tmp_path):
    with tfdist.HierarchicalStrategy().scope():
        script = Script(keras.optimizers.SGD(0.05))
    log = tmp_path / "log.csv"
    log.write_text("of another run\n")
    for epochs in (2, 3, 3):
        callbacks = [
            keras.callbacks.CSVLogger(log),
            keras.callbacks.TensorBoard(tmp_path / "board", write_graph=False),
            ours.CheckpointAndResume(tmp_path / "run"),
        ]
        script.start(dataset, callbacks, epochs)
    assert [row.split(",")[0] for row in log.read_text().splitlines()] == ["epoch", "0", "1", "2"]


@pytest.mark.slow
def test_a_switch_to_or_from_a_schedule_shifts_no_variable(tmp_path, monkeypatch):
    strategy = tfdist.HierarchicalStrategy()
    schedule = keras.optimizers.schedules.ExponentialDecay(0.1, 10, 0.5)

    def start(folder, rate, epochs, *, has_second=True):
        with strategy.scope():
            model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
            model.compile(keras.optimizers.SGD(rate), "mse")
            if has_second:  # whose step counter follows the first one's rate
                model.second = keras.optimizers.SGD(0.1)
                model.second.build(model.trainable_variables)
        checkpoint = ours.CheckpointAndResume(tmp_path / folder, restore_history=False)
        return model.fit(X, Y, epochs=epochs, verbose=0, callbacks=[checkpoint]).epoch

    start("alone", 0.1, 1, has_second=False)
    assert start("alone", schedule, 2, has_second=False) == [1]
    # Keras 2 keeps a schedule's latest value in a variable, so its checkpoint lacks none.
    facts = {"missing_variable": ...} if keras.__version__ >= "3" else {"has_schedule": False}
    with refused(CheckpointError, **facts):
        start("alone", 0.1, 3, has_second=False)

    start("current", 0.1, 1)
    describe = ours.CheckpointAndResume._describe

    def without_indices(*arguments):
        return {key: value for key, value in describe(*arguments).items() if key != "rates"}

    monkeypatch.setattr(ours.CheckpointAndResume, "_describe", without_indices)
    start("without indices", 0.1, 1)
    # Keras 2's SGD has slots even without momentum, so their shapes reveal the shift first.
    facts = {"has_schedule": True} if keras.__version__ >= "3" else {"saved_shape": ()}
    for folder in ("current", "without indices"):
        with refused(CheckpointError, **facts):
            start(folder, schedule, 2)

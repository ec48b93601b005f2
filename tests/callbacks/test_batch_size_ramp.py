import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import tfdist_reference
from tests.support.training import (
    assert_equal_on_all_ranks,
    assert_same_training,
    mlp,
    some_data,
    train,
    Trained,
)
from tfdist import HierarchicalStrategy, RankMismatchError
from tfdist.callbacks import (
    BatchSizeRamp,
    LearningRateScaling,
    LearningRateWarmup,
    PolynomialDecay,
    StepDecay,
)
from tfdist.callbacks._parts.global_batch import split_batch
from tfdist.callbacks._parts.plateau import Plateau
from tfdist.data.transformations import rampable, steps_of
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.optimizers import GradientAccumulation


class Seen(keras.callbacks.Callback):
    """Notes the steps and the rate of each epoch, and how many steps Keras expected."""

    def __init__(self):
        super().__init__()
        self.steps = []
        self.expected = []
        self.rates = []

    def on_epoch_begin(self, epoch, logs=None):
        self.steps.append(0)
        self.expected.append(self.params["steps"])

    def on_train_batch_end(self, batch, logs=None):
        self.steps[-1] += 1
        self.rates.append(float(np.array(self.model.optimizer.learning_rate)))


def sgd():
    return keras.optimizers.SGD(0.1, momentum=0.9)


def clone(optimizer):
    return type(optimizer).from_config(optimizer.get_config())


def dataset_of(count=48):
    return tf.data.Dataset.from_tensor_slices(some_data(count))


def fit(ramp, *others, data=None, optimizer=None, epochs=5, verbose=0, **kwargs):
    model = mlp()
    seen = Seen()
    model.compile(optimizer or sgd(), "mse")
    x = {"x": rampable(dataset_of(), 4)} if data is None else data
    history = model.fit(
        **x,
        epochs=epochs,
        shuffle=False,
        verbose=verbose,
        callbacks=[ramp, *others, seen],
        **kwargs,
    ).history
    return model, history, seen


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((96, "data", (32, 1), None), (96, 1)),
        ((96, "data", (32, 1), 32), (32, 3)),
        ((96, "data", (32, 1), 50), (48, 2)),
        ((96, "data", (32, 1), 8), (32, 3)),  # the first batch is not made smaller
        ((96, "data", (8, 4), None), (24, 4)),
        ((100, "data", (8, 3), None), (33, 3)),
        ((100, "accumulate", (32, 1), None), (32, 3)),
        ((10, "accumulate", (32, 1), None), (32, 1)),
    ],
)
def test_split_batch(arguments, expected):
    assert split_batch(*arguments) == expected


@pytest.mark.slow
def test_steps_progress_and_logs_follow(capsys):
    data = rampable(dataset_of(), 4).map(lambda x, y: (x, y)).prefetch(2)
    _, history, seen = fit(
        BatchSizeRamp({1: 2, 2: 2, 4: 2}, max_batch_size=24), data={"x": data}, verbose=1
    )
    assert history["batch_size"] == [4, 8, 16, 16, 24]
    assert seen.steps == seen.expected == [12, 6, 3, 3, 2]
    # What the batch could not take, the rate does: 32 samples were wanted.
    assert history["learning_rate"] == pytest.approx([0.1, 0.1, 0.1, 0.1, 0.075])
    assert steps_of(data) == 12  # as it was
    text = capsys.readouterr().out
    assert "12/12" in text
    assert "6/6" in text
    assert "/12" not in text.split("Epoch 2/5")[1]


@pytest.mark.slow
def test_all_modes_train_alike():
    """Also across several updates: what the data give at once, or several batches one after the
    other.
    """
    accumulating = GradientAccumulation(sgd(), 1)
    x, y = some_data(48)
    ways = [
        fit(BatchSizeRamp({1: 2, 3: 3})),
        fit(
            BatchSizeRamp({1: 2, 3: 3}, max_step_batch_size=8),
            optimizer=GradientAccumulation(sgd(), 1),
        ),
        fit(
            BatchSizeRamp({1: 2, 3: 3}, method="accumulate"),
            optimizer=accumulating,
            data={"x": x, "y": y, "batch_size": 4},
        ),
    ]
    for model, history, _ in ways:
        assert history["batch_size"] == [4, 8, 8, 24, 24]
        for mine, first in zip(model.get_weights(), ways[0][0].get_weights(), strict=True):
            np.testing.assert_allclose(mine, first, atol=1e-5)
    assert [sum(seen.steps) for _, _, seen in ways] == [12 + 6 + 6 + 2 + 2, 12 + 6 + 6 + 6 + 6, 60]
    assert int(accumulating.steps.numpy()) == 1  # as it was


@pytest.mark.slow
def test_the_first_epoch_has_the_first_size_and_a_resumed_one_its_own():
    """Keras's own hook for data raised the batch before the first epoch."""
    assert fit(BatchSizeRamp({2: 2}), epochs=3)[1]["batch_size"] == [4, 4, 8]
    assert fit(BatchSizeRamp({2: 2, 4: 2}), initial_epoch=3)[1]["batch_size"] == [8, 16]


@pytest.mark.slow
def test_where_a_schedule_would_have_cut_the_rate():
    history = fit(BatchSizeRamp(StepDecay({1: 0.5, 3: 0.25}), max_batch_size=16))[1]
    assert history["batch_size"] == [4, 8, 8, 16, 16]
    assert history["learning_rate"] == pytest.approx([0.1, 0.1, 0.1, 0.05, 0.05])
    decay = PolynomialDecay(epochs=5, power=1)
    _, history, seen = fit(
        BatchSizeRamp(decay, max_batch_size=12), optimizer=keras.optimizers.SGD(0.1)
    )
    assert history["batch_size"] == [4, 5, 7, 10, 12]
    # rate / batch is that of the decay, at each step
    positions = [
        epoch + step / steps for epoch, steps in enumerate(seen.steps) for step in range(steps)
    ]
    sizes = np.repeat(history["batch_size"], seen.steps)
    np.testing.assert_allclose(
        np.array(seen.rates) / sizes,
        0.1 / 4 * np.array([decay.factor(e) for e in positions]),
        rtol=1e-5,
    )


@pytest.mark.slow
def test_plateau():
    plateau = Plateau("loss", 2)
    assert [plateau.is_reached({"loss": x}) for x in (3, 2, 2, 2, 2, 1, 1, np.nan)] == [
        0,
        0,
        0,
        1,
        0,
        0,
        0,
        1,
    ]
    again = Plateau("loss", 2)
    again.state = plateau.state
    assert [again.is_reached({"loss": x}) for x in (1, 1)] == [0, 1]
    ramp = BatchSizeRamp("plateau", patience=1, factor=3)
    still = keras.optimizers.SGD(0.0)
    assert fit(ramp, optimizer=still, epochs=4)[1]["batch_size"] == [4, 4, 12, 36]
    # The next fit begins anew.
    assert fit(ramp, optimizer=keras.optimizers.SGD(0.0), epochs=2)[1]["batch_size"] == [4, 4]
    with refused(InvalidArgumentError, monitor="val_loss"):
        fit(BatchSizeRamp("plateau", monitor="val_loss"))


@pytest.mark.slow
def test_scaling_follows():
    history = fit(BatchSizeRamp({1: 2}), LearningRateScaling(base_batch_size=2), epochs=2)[1]
    assert history["learning_rate"] == pytest.approx([0.2, 0.4])


@pytest.mark.essential
@on_ranks(Layout(2, 2, "mpi"))
def test_on_ranks():
    """All callbacks together equal one process; a rank with other settings is named."""
    strategy = HierarchicalStrategy()

    def callbacks():
        # 2 batches of 4, then 2 of 8, then 3 of 8 where 32 samples were wanted.
        ramp = BatchSizeRamp({1: 2, 3: 2}, max_step_batch_size=8, max_batch_size=24)
        return [LearningRateScaling(4), LearningRateWarmup(epochs=1), ramp, StepDecay({4: 0.1})]

    def trained():
        keras.utils.set_random_seed(1)
        data = rampable(dataset_of(50).shuffle(50, seed=3), 4)
        model = mlp()
        model.compile(
            GradientAccumulation(keras.optimizers.SGD(0.02, momentum=0.9, nesterov=True), 2), "mse"
        )
        return Trained(
            model,
            model.fit(data, epochs=5, shuffle=False, verbose=0, callbacks=callbacks()).history,
        )

    with strategy.scope():
        ours = trained()
    assert ours.history["batch_size"] == [8, 16, 16, 24, 24]
    assert_same_training(
        [(result, result.history) for result in (ours, tfdist_reference("ramp", trained))]
    )
    assert_equal_on_all_ranks(strategy, ours.get_weights())
    if strategy.size > 1:
        with pytest.raises(RankMismatchError, match="epochs"):
            train(
                strategy,
                mlp,
                some_data(),
                fit={"callbacks": [LearningRateWarmup(epochs=1 + strategy.rank)]},
                optimizer=sgd,
                loss=lambda: "mse",
            )


@pytest.mark.parametrize(
    ("make", "facts"),
    [
        (lambda: BatchSizeRamp({1: 0.5}), {"schedule[1]": 0.5}),
        (lambda: BatchSizeRamp({2: 2, 1: 2}), {"schedule": {2: 2, 1: 2}}),
        (lambda: BatchSizeRamp("sometimes"), {"schedule": "sometimes"}),
        (lambda: BatchSizeRamp({1: 2}, mode="both"), {"mode": "both"}),
        (lambda: BatchSizeRamp({1: 2}, max_batch_size=0), {"max_batch_size": 0}),
        (lambda: BatchSizeRamp("plateau", factor=1.0), {"factor": 1.0}),
        (lambda: BatchSizeRamp("plateau", patience=0), {"patience": 0}),
    ],
)
def test_wrong_arguments(make, facts):
    with refused(InvalidArgumentError, **facts):
        make()


@pytest.mark.slow
def test_batches_that_cannot_grow():
    x, y = some_data()
    with refused(UnsupportedError, optimizer="SGD"):
        fit(BatchSizeRamp({1: 2}, method="accumulate"), data={"x": x, "y": y})
    with refused(InvalidArgumentError, max_batch_size=None):
        fit(BatchSizeRamp(PolynomialDecay(epochs=2)))


@pytest.mark.slow
def test_the_batch_asks_for_ranks():
    asked = []
    fit(BatchSizeRamp({1: 2, 3: 1.5}, ask_for=asked.append))
    assert asked == [2, 3]
    with refused(InvalidArgumentError, schedule="ranks"):
        BatchSizeRamp("ranks", ask_for=asked.append)

import keras
import numpy as np
import pytest

from tests.support.errors import refused
from tests.support.training import mlp, some_data
from tests.support.versions import has_working_muon
from tfdist._compat.keras_version import KERAS_3
from tfdist.callbacks import OptimizerRestart
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.optimizers import DGC, GlobalClip, LARS

OPTIMIZERS = {
    "SGD": lambda: keras.optimizers.SGD(0.1, momentum=0.9),
    "Adam": lambda: keras.optimizers.Adam(0.01),
    "Adagrad": lambda: keras.optimizers.Adagrad(0.1),
    "Ftrl": lambda: keras.optimizers.Ftrl(0.1),
    "Nadam": lambda: keras.optimizers.Nadam(0.01),
    "LARS": lambda: LARS(0.5, trust_coefficient=0.05),
    "GlobalClip": lambda: GlobalClip(
        keras.optimizers.RMSprop(0.01, momentum=0.5), global_clipnorm=1.0
    ),
    "DGC": lambda: DGC(0.1, sparsity=0.5, rampup=(), dense_below=10),
}
if has_working_muon():
    OPTIMIZERS["Muon"] = lambda: keras.optimizers.Muon(0.01)
if not KERAS_3:
    OPTIMIZERS["legacy Adam"] = lambda: keras.optimizers.legacy.Adam(0.01)


def fit(model, epochs=2, callbacks=(), **kwargs):
    model.fit(
        *some_data(),
        batch_size=12,
        epochs=epochs,
        shuffle=False,
        verbose=0,
        callbacks=list(callbacks),
        **kwargs,
    )
    return model


def build(optimizer):
    model = mlp()
    model.compile(optimizer(), "mse")
    return model


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_it_continues_like_a_new_optimizer(name):
    restarted, new = (build(OPTIMIZERS[name]) for _ in range(2))
    copy = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda epoch, logs: epoch == 1 and new.set_weights(restarted.get_weights())
    )
    fit(restarted, 4, [OptimizerRestart(epochs=[2], residuals=True), copy])
    fit(new)
    for mine, other in zip(restarted.get_weights(), new.get_weights(), strict=True):
        np.testing.assert_allclose(mine, other, atol=1e-6)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 averages weights by another count")
def test_settings_that_depend_on_the_iterations_are_refused():
    schedule = keras.optimizers.schedules.ExponentialDecay(0.01, 10, 0.5)
    for make, facts in (
        (lambda: keras.optimizers.Adam(schedule), {"has_schedule": True}),
        (lambda: keras.optimizers.Adam(0.01, use_ema=True), {"use_ema": True}),
    ):
        with refused(UnsupportedError, optimizer="Adam", **facts):
            fit(build(make), callbacks=[OptimizerRestart(epochs=[1])])
        fit(build(make), callbacks=[OptimizerRestart(epochs=[1], slots=["momentum"])])


def restarts(callback, epochs, **kwargs):
    restart_epochs = []

    class Look(keras.callbacks.Callback):
        def on_epoch_begin(self, epoch, logs=None):
            slots = self.model.optimizer.slots("velocity")
            if slots and not any(np.any(slot.numpy()) for slot in slots):
                restart_epochs.append(epoch)

    fit(
        build(lambda: LARS(0.0 if callback.get_config()["monitor"] else 0.1)),
        epochs,
        [callback, Look()],
        **kwargs,
    )
    return restart_epochs


@pytest.mark.slow
def test_restart_epochs():
    assert restarts(OptimizerRestart(epochs=[1, 3]), 5) == [1, 3]
    assert restarts(OptimizerRestart(every_epochs=2), 6) == [2, 4]
    assert restarts(OptimizerRestart(every_epochs=2), 6, initial_epoch=3) == [4]


@pytest.mark.slow
def test_when_the_loss_stops_falling():
    model = build(lambda: keras.optimizers.SGD(0.0, momentum=0.9))
    callback = OptimizerRestart(monitor="loss", patience=2)
    cleared = []
    callback._restart = cleared.append
    fit(model, 6, [callback])
    assert cleared == [3, 5]
    callback = OptimizerRestart(monitor="val_loss", patience=1)
    cleared = []
    callback._restart = cleared.append
    fit(model, 6, [callback], validation_data=some_data(), validation_freq=2)
    assert cleared == [4]


@pytest.mark.slow
def test_selected_state_and_residuals():
    model = fit(build(OPTIMIZERS["DGC"]))
    kernel = model.trainable_variables[0]
    optimizer = model.optimizer
    before = optimizer.slot("residual", kernel).numpy()
    assert np.any(before)
    OptimizerRestart(every_epochs=1)
    callback = OptimizerRestart(epochs=[0])
    callback.set_model(model)
    callback.on_epoch_begin(0)
    np.testing.assert_array_equal(optimizer.slot("residual", kernel).numpy(), before)
    assert not np.any(optimizer.slot("velocity", kernel).numpy())
    callback = OptimizerRestart(epochs=[0], slots=["residual"], residuals=True)
    callback.set_model(model)
    callback.on_epoch_begin(0)
    assert not np.any(optimizer.slot("residual", kernel).numpy())
    unknown = OptimizerRestart(epochs=[0], slots=["second_moment"])
    unknown.set_model(model)
    with refused(InvalidArgumentError, slots=["second_moment"]):
        unknown.on_epoch_begin(0)


def test_state():
    callback, again = (OptimizerRestart(monitor="loss", patience=2) for _ in range(2))
    for loss in (1.0, 2.0):
        callback.on_epoch_end(0, {"loss": loss})
    again.set_state(callback.get_state())
    again.on_epoch_end(0, {"loss": 2.0})
    assert again.get_state()["is_due"]


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        ({}, {"epochs": None, "every_epochs": None, "monitor": None}),
        ({"epochs": [1], "every_epochs": 2}, {"epochs": [1], "every_epochs": 2}),
        ({"every_epochs": 0}, {"every_epochs": 0}),
        ({"monitor": "loss", "patience": 0}, {"patience": 0}),
        ({"every_epochs": 1, "slots": "velocity"}, {"slots": "velocity"}),
    ],
)
def test_wrong_arguments(arguments, facts):
    with refused(InvalidArgumentError, **facts):
        OptimizerRestart(**arguments)

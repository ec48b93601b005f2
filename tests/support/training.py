"""Small models and data, trained under a strategy and by one process."""

import hashlib
import pickle
import types

import keras
import numpy as np

from tests.support.references import plain_reference
from tfdist._compat.keras_version import KERAS_3
from tfdist.comm.process_group import group_of
from tfdist.integration.fit.settings import call_settings

TOLERANCE = 1e-5


def init(seed):
    return keras.initializers.GlorotUniform(seed=seed)


def dense(units, seed, **kwargs):
    return keras.layers.Dense(units, kernel_initializer=init(seed), **kwargs)


def mlp(**kwargs):
    return keras.Sequential(
        [
            keras.Input((6,)),
            dense(8, 1, activation="tanh", **kwargs),
            dense(1, 2, activation="sigmoid"),
        ]
    )


def some_data(samples=48, features=6, seed=0):
    rng = np.random.default_rng(seed)
    x = rng.normal(size=(samples, features)).astype("float32")
    return x, (x.sum(1, keepdims=True) > 0).astype("float32")


class Trained:
    """The picklable result of training in one process."""

    def __init__(self, model, history):
        self.weights = model.get_weights()
        self.history = history
        self.names = [variable.name for variable in model.variables]
        self.updates = int(model.optimizer.iterations.numpy())

    def get_weights(self):
        return self.weights


def optimizer_state(optimizer):
    """Returns the values of an optimizer's variables."""
    variables = optimizer.variables
    if KERAS_3:
        variables = [variable.value for variable in variables]
    return [variable.numpy() for variable in variables]


def train(strategy, build, data, *, fit=None, reference=plain_reference, **compile_kwargs):
    """Trains under the strategy and in one process.

    Returns two pairs: the model with its history, and the reference's `Trained` with its history.

    Args:
        strategy: The strategy.
        build: Creates the model.
        data: What `fit` is given.
        fit: Its arguments.
        reference: `tfdist_reference` if the optimizer or a callback is one of tfdist.
        **compile_kwargs: A function for each argument of `compile`, which creates it.
    """
    return [
        train_ours(strategy, build, data, fit=fit, **compile_kwargs),
        train_reference(build, data, fit=fit, reference=reference, **compile_kwargs),
    ]


def train_ours(strategy, build, data, *, fit=None, **compile_kwargs):
    keras.utils.set_random_seed(1)
    with strategy.scope():
        model = _compiled(build, compile_kwargs)
    return model, model.fit(*data, shuffle=False, verbose=0, **(fit or {})).history


def train_reference(build, data, *, fit=None, reference=plain_reference, **compile_kwargs):
    def create():
        keras.utils.set_random_seed(1)
        return _compiled(build, compile_kwargs)

    def compute():
        model = create()
        return Trained(model, model.fit(*data, shuffle=False, verbose=0, **(fit or {})).history)

    trained = reference(_key(create(), data, fit, compile_kwargs), compute)
    return trained, trained.history


def _compiled(build, compile_kwargs):
    model = build()
    model.compile(**{name: make() for name, make in compile_kwargs.items()})
    return model


def _key(model, data, fit, compile_kwargs):
    """The cache key of a training: layers, optimizer, loss, metrics, initial weights, data and
    arguments.
    """
    call = types.SimpleNamespace(method="fit", arguments={}, model=model)
    fit = {name: _plain(value) for name, value in (fit or {}).items()}
    names = {name: make.__qualname__ for name, make in compile_kwargs.items()}
    arrays = hashlib.sha256(pickle.dumps([model.get_weights(), data])).hexdigest()
    return call_settings(call), sorted(fit.items()), names, arrays


def _plain(value):
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, np.ndarray):
        return hashlib.sha256(value.tobytes()).hexdigest()
    return [type(value).__name__, value.get_config()] if hasattr(value, "get_config") else value


def assert_same_training(results, tolerance=TOLERANCE):
    (ours, our_history), (plain, plain_history) = results
    for mine, theirs in zip(ours.get_weights(), plain.get_weights(), strict=True):
        np.testing.assert_allclose(mine, theirs, rtol=0, atol=tolerance)
    assert our_history.keys() == plain_history.keys()
    for name in our_history:
        np.testing.assert_allclose(
            our_history[name], plain_history[name], rtol=1e-4, atol=1e-5, err_msg=name
        )


def assert_equal_on_all_ranks(strategy, arrays):
    for array in arrays:
        gathered = group_of(strategy).all_gather_stacked(np.ascontiguousarray(array))
        assert (gathered == gathered[:1]).all()

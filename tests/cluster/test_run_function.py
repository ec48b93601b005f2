import pickle
import re
import subprocess
import sys
import threading
from unittest import mock

import numpy as np
import pytest

import tfdist
from tests.support.errors import refused
from tests.support.harness import launch_environ
from tfdist.cluster.model_pickling import dumps
from tfdist.cluster.session import Session
from tfdist.errors import (
    ArgumentTypeError,
    CheckpointError,
    InvalidArgumentError,
    LaunchError,
    UsageError,
)


def train(samples):
    import keras
    import numpy as np

    import tfdist

    strategy = tfdist.distribute()
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    model.fit(np.ones((samples, 2)), np.ones((samples, 1)), batch_size=4, verbose=2)
    return strategy.rank, strategy.size, model.get_weights()[0].tolist()


@pytest.mark.slow
def test_results_are_returned_by_rank_and_the_output_of_rank_0_is_shown(capfd):
    (first, second) = tfdist.run(train, 8, np=2)
    assert (first[:2], second[:2]) == ((0, 2), (1, 2))
    assert first[2] == second[2]
    assert len(re.findall("loss: ", capfd.readouterr().out)) == 1


@pytest.mark.slow
def test_a_function_that_fails(capsys):
    with refused(LaunchError, np=1, exit_code=...):
        tfdist.run(lambda: 1 / 0, np=1)
    assert "ZeroDivisionError" in capsys.readouterr().out


@pytest.mark.slow
def test_unpicklable_objects_are_named(capsys):
    lock = threading.Lock()
    with refused(ArgumentTypeError, unpicklable="lock (lock)"):
        tfdist.run(lambda: lock.locked())
    with refused(ArgumentTypeError, unpicklable="argument 1 (lock)"):
        tfdist.run(print, 1, lock)
    with refused(LaunchError, np=1):
        tfdist.run(threading.Lock, np=1)
    assert "result='lock'" in capsys.readouterr().out


def test_it_is_called_by_one_process(monkeypatch):
    with refused(InvalidArgumentError, np=0):
        tfdist.run(print, np=0)
    monkeypatch.setenv("HOROVOD_RANK", "0")
    monkeypatch.setenv("HOROVOD_SIZE", "2")
    with refused(UsageError, launch="horovodrun (HOROVOD_RANK=0, HOROVOD_SIZE=2)"):
        tfdist.run(print)


NOTEBOOK = """
from unittest import mock
import keras, numpy as np, tensorflow as tf, tfdist

keras.mixed_precision.set_global_policy("mixed_bfloat16")

@keras.utils.register_keras_serializable("cell")
class Registered(keras.layers.Layer):
    pass

class Double(keras.layers.Layer):
    def call(self, x):
        return 2 * x

def flip(x, y):
    if x[0] < 0:
        x = -x
    return x, y

def negated(y, p):
    return -p[:, 0]

def train():
    tfdist.distribute()
    assert keras.utils.get_registered_object("cell>Registered").__name__ == "Registered"
    draw = np.random.rand()
    dense = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
    model = keras.Sequential([keras.Input((1,)), dense, Double()])
    model.compile(keras.optimizers.SGD(0.125), negated)
    x = -np.ones((8, 1), "float32")
    model.fit(tf.data.Dataset.from_tensor_slices((x, x)).map(flip).batch(8), verbose=0)
    return model, draw

keras.utils.set_random_seed(1)
with mock.patch.object(keras.models, "load_model", wraps=keras.models.load_model) as load:
    results = tfdist.run(train)
    model, draw = results[0]
    assert load.call_count == 1
assert type(results[1][0].layers[1]) is Double and results[1][0] is not model
assert [draw, np.random.rand()] == list(np.random.RandomState(1).rand(2))
assert model.layers[0].dtype_policy.name == "mixed_bfloat16"
assert type(model.layers[1]) is Double and Double.call.__globals__ is globals()
assert float(model(np.ones((1, 1)))[0, 0]) == 0.5
assert int(model.optimizer.iterations) == 1
"""


@pytest.mark.slow
def test_ranks_get_the_state_of_earlier_cells_and_return_a_model(tmp_path):
    kernel = (
        "import linecache, sys; cell = sys.stdin.read(); "
        "linecache.cache['cell.py'] = (0, None, cell.splitlines(True), 'cell.py'); "
        "exec(compile(cell, 'cell.py', 'exec'))"
    )
    environ = launch_environ(tmp_path)
    job = subprocess.run([sys.executable, "-c", kernel], input=NOTEBOOK, text=True, env=environ)
    assert job.returncode == 0


def test_a_model_with_two_functions_of_one_name_is_refused(tmp_path, monkeypatch):
    import keras

    def scaling(factor):
        def scale(x):
            return factor * x

        return keras.layers.Activation(scale)

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(CheckpointError, match="name='scale'"):
        dumps(keras.Sequential([keras.Input((1,)), scaling(2), scaling(5)]))
    assert list(tmp_path.glob("*/model.weights.h5"))


@pytest.mark.every_stack
@pytest.mark.parametrize("name", ["relu", "swish"])
def test_an_activation_may_have_the_name_of_a_built_in_one(name):
    import keras

    def triple(x):
        return 3 * x

    triple.__name__ = name
    layers = [keras.layers.Activation("relu"), keras.layers.Activation(triple)]
    model = pickle.loads(dumps(keras.Sequential([keras.Input((2,)), *layers])))
    assert model(np.array([[-1.0, 2.0]])).numpy().tolist() == [[0, 6]]


def test_layers_may_hold_functions_of_one_name_that_are_not_in_their_config():
    import keras

    class Scaling(keras.layers.Layer):
        def __init__(self, factor, **options):
            super().__init__(**options)

            def scale(x):
                return factor * x

            self.scale = scale

        def call(self, x):
            return self.scale(x)

    model = pickle.loads(dumps(keras.Sequential([keras.Input((1,)), Scaling(2), Scaling(5)])))
    assert model(np.ones((1, 1))).numpy().item() == 10


@pytest.mark.slow
def test_a_function_can_set_variables_before_it_imports_keras(tmp_path):
    script = """
import sys, keras, tfdist

def work():
    was_imported = "tensorflow" in sys.modules
    import keras
    return was_imported, keras.mixed_precision.global_policy().name

keras.mixed_precision.set_global_policy("mixed_bfloat16")
assert tfdist.run(work, np=2) == [(False, "mixed_bfloat16")] * 2
"""
    assert not subprocess.call([sys.executable, "-c", script], env=launch_environ(tmp_path))


def test_a_model_with_two_registered_classes_of_one_name_is_refused(tmp_path, monkeypatch):
    import keras

    def scaling(factor):
        @keras.utils.register_keras_serializable("namesakes")
        class Scaling(keras.layers.Layer):
            def call(self, x):
                return factor * x

        return Scaling()

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with mock.patch.dict(keras.utils.get_custom_objects()):
        model = keras.Sequential([keras.Input((1,)), scaling(2), scaling(5)])
        with pytest.raises(CheckpointError, match="name='Scaling'"):
            dumps(model)


def test_ranks_get_the_users_names_for_objects_of_keras(monkeypatch):
    import keras

    aliases = {"squash": keras.layers.Activation("tanh"), "Linear": keras.layers.Dense}
    for name, value in aliases.items():
        monkeypatch.setitem(keras.utils.get_custom_objects(), name, value)
    assert aliases.keys() <= Session.read().keras["keras"].custom_objects.keys()

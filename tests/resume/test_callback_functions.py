"""The numbers that a callback changes in closures and globals are saved, and secrets are not."""

import argparse
import collections
import io
import os
import pathlib
import signal
import time
import types
import weakref

import keras
import numpy as np
import pytest

import tfdist
from tests.support.callbacks.checkpoint_and_resume import assert_same_weights, crashed, run
from tests.support.harness import Layout, on_ranks
from tests.support.restarts import in_one_process
from tests.support.training import mlp, some_data
from tfdist._compat.keras_version import KERAS_3
from tfdist.cluster.launch import JOINING
from tfdist.errors import UnsupportedError
from tfdist.state import callback_attributes
from tfdist.state.callback_scopes import scopes_of
from tfdist.state.checkpoint_reader import newest
from tfdist.state.storage import storage_at
from tfdist.step.runner import runner_of

SCRIPT = """
import functools, keras, numpy as np
steps = 0
average = np.zeros(200)
epochs = []

def count():
    global steps, last
    steps += 1
    last = steps
    config.total += steps
    average[:] += steps

class Counter:
    def __call__(self):
        count()
        self.label = f"step {steps}"  # saved with the attributes of `Counting`

class Counting(keras.callbacks.Callback):
    def __init__(self):
        super().__init__()
        self.counter = Counter()
    def on_train_batch_end(self, batch, logs=None):
        self.counter()
    def on_epoch_begin(self, epoch, logs=None):
        epochs.append(epoch)

class Tracker:
    seen, firsts, has_begun = 0, 0, False
    def update(self, epoch, logs):
        self.seen += 1
        self.firsts += not self.has_begun
        self.has_begun = True

class DropOnce:
    has_dropped = False
    def __call__(self, epoch, rate):
        factor = 1 if self.has_dropped else 0.1
        self.has_dropped = True
        return rate * factor

def keeper(sign):
    best, improved = np.inf, []
    def keep(epoch, logs):
        nonlocal best
        if sign * epoch < best:
            best = sign * epoch
            improved.append(epoch)
    return keras.callbacks.LambdaCallback(on_epoch_end=keep), improved

def schedule(epoch, rate, calls=[0]):
    calls[0] += 1
    return 0.1 / calls[0]

def note(notes, epoch, logs):
    notes[epoch] = len(notes)

class Decay:
    def __init__(self):
        self.calls = 0
    def __call__(self, epoch, rate):
        global has_decayed
        self.calls += 1
        has_decayed = has_decayed or epoch == 0
        return rate / self.calls

tracker, notes, decay, has_decayed = Tracker(), {}, Decay(), False
(rising, ups), (falling, downs) = keeper(1), keeper(-1)
callbacks = [
    Counting(), rising, falling, keras.callbacks.LearningRateScheduler(schedule),
    keras.callbacks.LambdaCallback(functools.partial(note, notes), tracker.update),
    keras.callbacks.LearningRateScheduler(decay), keras.callbacks.LearningRateScheduler(DropOnce()),
]
def state():
    numbers = [steps, last, config.total, average, epochs, tracker.seen, ups, downs, notes]
    return [*numbers, decay.calls, has_decayed, tracker.firsts]
"""


def check_resumes(folder, strategy=None):
    scripts = []

    def start():
        config = types.ModuleType("project_config")
        config.total = 0
        scripts.append({"__name__": "__main__", "config": config})
        exec(SCRIPT, scripts[-1])
        # Neither a callback that one start lacks nor one that only rank 0 has may shift the others.
        has_other = len(scripts) == 2 and (strategy is None or strategy.is_chief)
        return [*[keras.callbacks.LambdaCallback()] * has_other, *scripts[-1]["callbacks"]]

    whole, _ = run(f"{folder}/whole", 3, *start(), strategy=strategy)
    settings = {"every_steps": 1}
    parts, _ = crashed(
        f"{folder}/parts", 3, [(1, 0), (2, 2)], start, settings=settings, strategy=strategy
    )
    np.testing.assert_equal(scripts[-1]["state"](), scripts[0]["state"]())
    assert_same_weights(parts, whole)


@pytest.mark.every_stack
def test_one_process_resumes(tmp_path):
    check_resumes(tmp_path)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_resume():
    check_resumes("run", tfdist.HierarchicalStrategy())


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_a_joining_worker_receives_a_closure():
    strategy = tfdist.distribute()
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    epochs = []

    def end_epoch(epoch, logs):
        epochs.append(epoch)
        time.sleep(0.1)
        if strategy.size == 1 and epoch == 1:
            pathlib.Path("join").touch()
        model.stop_training = strategy.size == 2

    while JOINING in os.environ and not pathlib.Path("join").exists():
        time.sleep(0.05)
    callbacks = [keras.callbacks.LambdaCallback(on_epoch_end=end_epoch)]
    model.fit(np.ones((8, 2)), np.ones((8, 1)), 4, epochs=300, verbose=0, callbacks=callbacks)
    assert strategy.size == 2
    assert epochs == list(range(max(epochs[-1], 2) + 1))


def saved_bytes(folder, model):
    _, checkpoint = newest(storage_at(folder), runner_of(model.distribute_strategy).group)
    return checkpoint.shapes.get("attributes", [0])[0]


@pytest.mark.every_stack
def test_secrets_flags_data_and_other_objects_are_not_saved(tmp_path):
    def start():
        state = argparse.Namespace(token="", best=np.inf, stops=False, unused=0)
        config = {"token": "secret" * 1000, "step": 0, "stops": False}
        data = np.ones((2000, 1000), "float32")

        def look(epoch, logs):
            state.best = epoch
            config.update(copy=config["token"], stops=True, file=io.StringIO())
            state.stops, state.token = True, config["token"]
            config["step"] += 1
            data[0, 0] += 1
            vars(state)["unused"] = state.unused + 1  # as the input or a signal handler would
            others[signal.SIGINT] += 1

        class Log(collections.defaultdict):
            def __init__(self):
                super().__init__(list)

        others = {"log": Log(), "gone": weakref.proxy(Log()), signal.SIGINT: 0}
        others["again"] = others
        return state, config, data, keras.callbacks.LambdaCallback(on_epoch_end=look)

    model, _ = run(tmp_path, 2, start()[-1])
    assert 0 < saved_bytes(tmp_path, model) < 1000
    state, config, data, callback = start()
    config["token"] = "another"
    run(tmp_path, 2, callback)
    assert vars(state) == {"token": "", "best": 1, "stops": False, "unused": 0}
    assert config == {"token": "another", "step": 2, "stops": False}
    assert data[0, 0] == 1


@pytest.mark.parametrize(
    "value", ["secret", io.StringIO(), [0.0] * 70_000], ids=["str", "file", "list"]
)
def test_assigning_what_cannot_be_saved_is_refused_unless_it_may_start_afresh(tmp_path, value):
    def create():
        best = None

        def keep(epoch, logs):
            nonlocal best
            best = value

        return keras.callbacks.LambdaCallback(on_epoch_end=keep)

    with pytest.raises(UnsupportedError, match=r"(?s)exclude=.*create\.best") as caught:
        run(tmp_path, 2, create())
    assert "secret" not in str(caught.value)
    callback = create()
    model, _ = run(tmp_path, 2, callback, settings={"exclude": [callback]})
    assert saved_bytes(tmp_path, model) == 0


def script_with(source):
    script = types.ModuleType("__main__")
    script.script = script
    exec(source, vars(script))
    return script


def test_a_string_that_a_method_assigns_to_its_object_is_refused(tmp_path):
    script = script_with("class Keeper:\n def __call__(self, epoch, logs): self.best = 'secret'")
    with pytest.raises(UnsupportedError, match=r"(?s)exclude=.*Keeper\.__call__\.best"):
        run(tmp_path, 2, keras.callbacks.LambdaCallback(on_epoch_end=script.Keeper()))


@pytest.mark.parametrize(
    ("change", "name"),
    [("config['phase'] = 'fine'", r"config\[\]"), ("data.augments = True", r"data\.augments")],
    ids=["string", "flag"],
)
def test_a_flag_is_not_saved_without_the_change_that_it_guards(tmp_path, change, name):
    script = script_with(f"""
import types
config, data = {{"phase": "coarse"}}, types.SimpleNamespace(augments=False)
class Switch:
    is_applied = False
    def update(self, epoch, logs):
        if not self.is_applied:
            {change}
            self.is_applied = True
""")
    with pytest.raises(UnsupportedError, match=f"(?s)exclude=.*{name}"):
        run(tmp_path, 2, keras.callbacks.LambdaCallback(on_epoch_end=script.Switch().update))


STOPPER = """
import keras, signal
requested = False

def request(*_):
    global requested
    requested = True

class Stopper:
    requested = False
    def request(self, *_):
        self.requested = True
    def clear(self):
        self.requested = False
stopper = Stopper()

class Stop(keras.callbacks.Callback):
    def on_train_begin(self, logs=None):
        self.requested, self.stopper, self.has_begun = False, Stopper(), False
        {install}
    def request(self, *_):
        self.requested = True
    def on_epoch_end(self, epoch, logs=None):
        self.has_begun = True
        self.model.stop_training = {flag}
"""


@pytest.mark.parametrize(
    ("install", "flag"),
    [
        ("signal.signal(number, request)", "requested"),
        ("signal.signal(number, stopper.request)", "stopper.requested"),
        (
            "stopper.clear(); signal.signal(number, lambda *_: stopper.request())",
            "stopper.requested",
        ),
        ("signal.signal(number, self.request)", "self.requested"),
        ("signal.signal(number, lambda *_: self.request())", "self.requested"),
        ("signal.signal(number, self.stopper.request)", "self.stopper.requested"),
    ],
    ids=["global", "object", "cleared", "callback", "lambda", "attribute"],
)
def test_a_flag_that_a_signal_handler_sets_does_not_stop_the_restart(tmp_path, install, flag):
    check_restart_after_signal(tmp_path, signal.SIGUSR2, STOPPER.format(install=install, flag=flag))


SIGNALLED = {
    "named_like_the_flag_of_the_model": """
class Stop(keras.callbacks.Callback):
    stop_training = False
    def on_train_begin(self, logs=None):
        signal.signal(number, self.request)
    def request(self, *_):
        self.stop_training = True
    def on_epoch_end(self, epoch, logs=None):
        self.model.stop_training = self.stop_training
""",
    "installed_in_each_epoch": """
requested = False
def request(*_):
    global requested
    requested = True
class Stop(keras.callbacks.Callback):
    def on_epoch_begin(self, *_):
        signal.signal(number, request)
    def on_train_begin(self, logs=None):
        self.on_epoch_begin()
    def on_epoch_end(self, epoch, logs=None):
        self.model.stop_training = requested
""",
    "with_another_reason_to_stop": """
class Stop(keras.callbacks.Callback):
    stop = False
    def on_train_begin(self, logs=None):
        signal.signal(number, self.request)
    def request(self, *_):
        self.stop = True
    def on_epoch_end(self, epoch, logs=None):
        if logs["loss"] > 1e9:
            self.stop = True
        self.model.stop_training = self.stop
""",
    "as_the_number_of_the_signal": """
received = None
class Stop(keras.callbacks.Callback):
    received = None
    def on_train_begin(self, logs=None):
        signal.signal(number, self.request)
    def request(self, signum, frame):
        global received
        received = self.received = signum
    def on_epoch_end(self, epoch, logs=None):
        self.model.stop_training = bool(received or self.received)
""",
    "beside_the_flag_of_a_helper": """
state = {"stop": False}
def request(*_):
    state["stop"] = True
class Helper:
    is_done = False
    def update(self):
        self.is_done = True
helper = Helper()
class Stop(keras.callbacks.Callback):
    def on_train_begin(self, logs=None):
        signal.signal(number, request)
    def on_epoch_end(self, epoch, logs=None):
        helper.update()
        self.model.stop_training = state["stop"]
""",
}


@pytest.mark.slow(except_for=["with_another_reason_to_stop"])
@pytest.mark.parametrize("name", SIGNALLED)
def test_a_request_to_stop_is_not_saved_however_it_is_kept(tmp_path, name):
    check_restart_after_signal(tmp_path, signal.SIGUSR2, "import keras, signal" + SIGNALLED[name])


@pytest.fixture
def restored_handler():
    previous = signal.getsignal(signal.SIGUSR2)
    yield
    signal.signal(signal.SIGUSR2, previous)


@pytest.mark.usefixtures("restored_handler")
def test_a_list_is_saved_though_a_signal_handler_could_replace_it(tmp_path):
    source = """
import keras, signal
seen = []
def reset(*_):
    global seen
    seen = []
class Note(keras.callbacks.Callback):
    def on_train_begin(self, logs=None):
        signal.signal(signal.SIGUSR2, reset)
    def on_epoch_end(self, epoch, logs=None):
        seen.append(epoch)
"""
    run(tmp_path, 1, script_with(source).Note())
    run(tmp_path, 2, (script := script_with(source)).Note())
    assert script.seen == [0, 1]


@pytest.mark.usefixtures("restored_handler")
def test_counters_that_a_signal_handler_raises_are_saved(tmp_path):
    source = """
import keras, signal
drops = 0
class Drop(keras.callbacks.Callback):
    drops = 0
    def on_train_begin(self, logs=None):
        signal.signal(signal.SIGUSR2, self.drop)
    def drop(self, *_):
        global drops
        drops += 1
        self.drops += 1
    def on_epoch_end(self, epoch, logs=None):
        signal.raise_signal(signal.SIGUSR2)
"""
    run(tmp_path, 1, script_with(source).Drop())
    script = script_with(source)
    run(tmp_path, 2, callback := script.Drop())
    assert script.drops == callback.drops == 2


@pytest.mark.usefixtures("restored_handler")
def test_a_lost_string_is_refused_though_a_signal_handler_reads_its_dictionary(tmp_path):
    script = script_with("""
import signal
config = {"phase": "coarse"}
signal.signal(signal.SIGUSR2, lambda *_: print(config))
class Switch:
    is_applied = False
    def update(self, epoch, logs):
        config["phase"], self.is_applied = "fine", True
""")
    with pytest.raises(UnsupportedError, match=r"(?s)exclude=.*config\[\]"):
        run(tmp_path, 2, keras.callbacks.LambdaCallback(on_epoch_end=script.Switch().update))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_flag_that_a_deferred_ctrl_c_sets_does_not_stop_the_restart():
    source = STOPPER.format(install="signal.signal(number, self.request)", flag="self.requested")
    check_restart_after_signal("run", signal.SIGINT, source, tfdist.HierarchicalStrategy())


@pytest.mark.usefixtures("restored_handler")
def test_a_flag_that_a_hook_sets_is_saved_though_a_signal_handler_could_set_it(tmp_path):
    source = """
import keras, signal
class Drop(keras.callbacks.Callback):
    has_dropped, drops = False, 0
    def drop(self, *_):
        self.has_dropped = True
        self.drops += 1
    def on_train_begin(self, logs=None):
        signal.signal(signal.SIGUSR2, self.drop)
    def on_epoch_end(self, epoch, logs=None):
        if not self.has_dropped:
            self.drop()
"""
    run(tmp_path, 1, script_with(source).Drop())
    run(tmp_path, 2, callback := script_with(source).Drop())
    assert callback.drops == 1


def test_a_global_flag_is_saved_beside_a_string_in_a_dictionary(tmp_path):
    source = """
improved, summary = False, {}
def keep(epoch, logs):
    global improved
    improved, summary["path"] = True, f"{epoch}.keras"
"""
    for script in (script_with(source), script_with(source)):
        run(tmp_path, 1, keras.callbacks.LambdaCallback(on_epoch_end=script.keep))
    assert (script.improved, script.summary) == (True, {})


def check_restart_after_signal(folder, number, source, strategy=None):
    def epochs_of_run(*, is_signalled):
        script = script_with(source)
        script.number = number
        send = keras.callbacks.LambdaCallback(
            on_epoch_begin=lambda *_: is_signalled and signal.raise_signal(number)
        )
        model, _ = run(folder, 4, send, script.Stop(), strategy=strategy)
        return model.history.epoch

    previous = signal.getsignal(number)
    try:
        assert epochs_of_run(is_signalled=True) == [0]
        assert epochs_of_run(is_signalled=False) == [1, 2, 3]
    finally:
        signal.signal(number, previous)


@pytest.mark.parametrize("order", [1, -1])
def test_a_global_stays_the_callbacks_own_if_it_is_also_assigned_as_an_attribute(order):
    script = script_with(
        "def mark(*_): global done; done = True\ndef clear(*_): script.done = False"
    )
    script.done = False
    callback = keras.callbacks.LambdaCallback(*[script.mark, script.clear][::order])
    [scope] = [one for one in scopes_of(callback) if one.identity == (id(vars(script)), "done")]
    assert scope.is_own


def test_a_joining_worker_is_refused_only_for_a_variable_that_it_has_too():
    def create():
        path = None

        def keep(epoch, logs):
            nonlocal path
            path = f"{epoch}.keras"

        return keras.callbacks.LambdaCallback(on_epoch_end=keep)

    chief, same, other = create(), create(), keras.callbacks.LambdaCallback(lambda *_: None)
    for callback in (chief, same, other):
        callback.set_model(mlp())
    callback_attributes.begin([chief])
    chief.on_epoch_end(0, {})
    _, left_out = callback_attributes.collect([chief])
    assert "create.path" in callback_attributes.why_incomplete([same], left_out)
    assert not callback_attributes.why_incomplete([other], left_out)


def test_a_long_chain_of_objects_is_followed_to_its_end():
    head = None
    for _ in range(2000):
        head = types.SimpleNamespace(next=head)
    callback = keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: head.next)
    assert len(scopes_of(callback)) == 2001


def test_restoring_keeps_what_variables_share(tmp_path):
    def start():
        phases = ([1.0], [2.0], [3.0])
        phase = phases[0]
        curve = []
        curves = (curve, [])

        def advance(epoch, logs):
            nonlocal phase
            phase = phases[epoch]
            curves[0].append(epoch)

        return keras.callbacks.LambdaCallback(advance), lambda: (phase, phases, curve)

    run(tmp_path, 2, start()[0])
    callback, state = start()
    run(tmp_path, 2, callback)
    assert state() == ([2.0], ([1.0], [2.0], [3.0]), [0, 1])


def fit_in_parts(folder, num_parts):
    """Returns the epochs that the last part notes, and the large array that the first assigns."""
    model = mlp()
    model.compile(keras.optimizers.SGD(0.1), "mse")
    noted = []
    weights = np.zeros(100_000)

    def note(epoch, logs):
        nonlocal weights
        noted.append(epoch)
        if epoch == 0:
            weights = np.ones(100_000)

    callbacks = [
        keras.callbacks.LambdaCallback(on_epoch_end=note),
        keras.callbacks.LearningRateScheduler(lambda epoch, rate: 0.1 / (epoch + 2)),
    ]
    with in_one_process():
        for part in range(num_parts):
            noted.clear()
            checkpoint = tfdist.callbacks.CheckpointAndResume(folder, allow_changes=True)
            model.fit(*some_data(), epochs=part + 1, verbose=0, callbacks=[checkpoint, *callbacks])
    return noted, weights.mean()


@pytest.mark.slow
def test_a_script_that_calls_fit_repeatedly_keeps_its_own_changes_and_can_restart(tmp_path):
    assert fit_in_parts(tmp_path, 2) == ([1], 1)
    assert fit_in_parts(tmp_path, 3) == ([2], 1)


@pytest.mark.slow
def test_what_the_end_of_training_changes_is_not_repeated_by_a_restart(tmp_path):
    def scores_of_run():
        scores = []
        callbacks = [
            keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: logs.update(age=epoch)),
            keras.callbacks.EarlyStopping("age", mode="min", restore_best_weights=True),
            keras.callbacks.LambdaCallback(on_train_end=lambda logs: scores.append(1.0)),
        ]
        run(tmp_path, 3, *callbacks)
        return scores

    assert scores_of_run() == scores_of_run() == [1.0]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_what_only_rank_0_has_stays_on_rank_0():
    strategy = tfdist.HierarchicalStrategy()

    def start():
        rows = [] if strategy.is_chief else None
        state = argparse.Namespace(best=np.inf) if strategy.is_chief else None

        def note(epoch, logs):
            if rows is not None:
                rows.append(epoch)
                state.best = epoch

        return keras.callbacks.LambdaCallback(note), lambda: (rows, state and state.best)

    run("run", 2, start()[0], strategy=strategy)
    callback, state = start()
    run("run", 3, callback, strategy=strategy)
    assert state() == (([0, 1, 2], 2) if strategy.is_chief else (None, None))

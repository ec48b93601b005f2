"""Sets up a test run: markers, warnings as errors, shared references, and `--record`."""

import _socket
import os
import pathlib
import shutil
import signal
import socket
import tempfile

import pytest

from tests.levels.markers import MARKERS, resolve_markers
from tests.levels.recording import Recorder
from tests.support.rank import ALLOWED_WARNINGS, collect_seldom
from tests.support.references import FOLDER
from tests.support.restarts import treat_each_fit_as_a_restart

# Only then does a failed `assert` in a shared check show its values.
pytest.register_assert_rewrite(
    *(
        f"tests.support.{path.parent.name}"
        for path in pathlib.Path(__file__).parent.glob("support/*/__init__.py")
    )
)


def pytest_addoption(parser):
    parser.addoption(
        "--record",
        type=pathlib.Path,
        metavar="FOLDER",
        help="record outcomes, durations and branch coverage; leave out what has passed there",
    )


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config, items):
    names_cases = any("[" in argument for argument in config.args)
    resolve_markers(items, has_all_cases=not names_cases and not config.getoption("lf", False))


def pytest_runtest_setup():
    # Importing pysyncobj replaces this function, which psutil calls, by one for Windows.
    socket.inet_ntop = _socket.inet_ntop


def pytest_configure(config):
    collect_seldom()
    treat_each_fit_as_a_restart()
    # Otherwise the log of a test, and of the processes that it starts, would depend on its speed.
    os.environ["TFDIST_PROGRESS_AFTER_S"] = "0"
    # What a script starts with `&` ignores Ctrl-C, and so would the ranks that tests send it to.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Likewise for SIGHUP under `nohup`. Unlike ignoring it, a handler is not inherited.
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)
    for name, meaning in MARKERS.items():
        config.addinivalue_line("markers", f"{name}: {meaning}")
    config.addinivalue_line("filterwarnings", "error")
    for message, category in ALLOWED_WARNINGS:
        config.addinivalue_line("filterwarnings", f"ignore:{message}:{category.__name__}")

    is_worker = hasattr(config, "workerinput")
    if not is_worker:
        os.environ[FOLDER] = tempfile.mkdtemp(prefix="tfdist-references-")
        # Jobs keep their key file there, and not in the home folder.
        os.environ["XDG_STATE_HOME"] = os.path.join(os.environ[FOLDER], "state")
    record = config.getoption("record")
    if record is not None:
        config.pluginmanager.register(Recorder(record.resolve(), is_worker=is_worker))


def pytest_unconfigure(config):
    if not hasattr(config, "workerinput"):
        shutil.rmtree(os.environ.pop(FOLDER), ignore_errors=True)

"""Calls a function of a test module on GPUs or CPUs, and returns what each rank returns.

Imports no tfdist.
"""

import os
import pathlib
import pickle
import tempfile

import pytest

from tests.gpu import GPUS
from tests.gpu.emulator.control import is_active
from tests.support.harness import launch_environ, run_on_ranks
from tests.support.preloaded import LEGACY_KERAS, preloaded, Process
from tests.support.rank import this_rank

TIMEOUT_S = 270
_FOLDER = "TFDIST_TEST_CALL"
_NO_GPUS = {"CUDA_VISIBLE_DEVICES": "-1"}

needs_emulator = pytest.mark.skipif(
    not is_active(), reason="needs the emulator's trace or fault injection"
)


def visible_gpus(count):
    """The environment of a job with this many GPUs; skips the test on a machine with fewer."""
    gpus = os.environ[GPUS].split(",")
    if len(gpus) < count:
        pytest.skip(f"needs {count} GPUs")
    return {"CUDA_VISIBLE_DEVICES": ",".join(gpus[:count])}


def on_gpus(layout, function, *arguments, environ=None, timeout_s=None, is_traced=True):
    """All processes see all of the layout's GPUs, which tfdist divides among them."""
    gpus = visible_gpus(max(layout.processes, layout.most) * layout.devices)
    environ = gpus | {"TFDIST_TEST_DEVICES": "1"} | (environ or {})
    return _on_ranks(layout, function, arguments, environ, timeout_s, is_traced)


def on_cpus(layout, function, *arguments, environ=None):
    return _on_ranks(layout, function, arguments, _NO_GPUS | (environ or {}))


def in_plain_process(function, *arguments, legacy_keras=False, on_gpu=False):
    """Returns the result of one process that starts without tfdist, by default on the CPU."""
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        environ = launch_environ(folder) | _NO_GPUS | _write_call(folder, function, arguments)
        if on_gpu:
            environ |= visible_gpus(1) | {"MOCKGPU_TRACE": name}
        if legacy_keras:
            server = preloaded(legacy_keras=True)
            environ |= LEGACY_KERAS
        else:
            server = preloaded(without_tfdist=True)
        process = Process(server, f"{__name__}:run_call", [], folder / "log", environ)
        try:
            assert process.wait(TIMEOUT_S) == 0, (folder / "log").read_text()
        finally:
            process.kill()
        return _read_results(folder)[0]


def run_call():
    """The program of each rank."""
    folder = pathlib.Path(os.environ[_FOLDER])
    function, arguments = pickle.loads((folder / "call").read_bytes())
    result = function(*arguments)
    (folder / f"{this_rank()}.returned").write_bytes(pickle.dumps(result))


def _on_ranks(layout, function, arguments, environ, timeout_s=None, is_traced=True):
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        environ = environ | _write_call(folder, function, arguments)
        if is_traced:
            environ["MOCKGPU_TRACE"] = name
        # Pytest shows it if the test fails.
        print(run_on_ranks(run_call, layout, timeout_s or TIMEOUT_S, environ))
        return _read_results(folder)


def _write_call(folder, function, arguments):
    (folder / "call").write_bytes(pickle.dumps((function, arguments)))
    return {_FOLDER: str(folder)}


def _read_results(folder):
    results = [pickle.loads(path.read_bytes()) for path in sorted(folder.glob("*.returned"))]
    assert results, "no rank has returned"
    return results

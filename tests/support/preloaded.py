"""A process that has imported TensorFlow, and forks others from it: they start at once instead of
in three seconds.

    server ── one keeper a request ── the process asked for
                notes how it ends       with the requested environment, folder, CPUs and log

`preloaded()` is the server of this test run, which ends with it. Of a process that was asked for,
closing the connection is the end: whoever asked may be killed and leaves nothing behind.
"""

import atexit
import ctypes
import faulthandler
import functools
import gc
import importlib
import importlib.util
import json
import os
import pathlib
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from typing import Any

ROOT = pathlib.Path(__file__).parents[2]
PYTHONPATH = os.pathsep.join([str(ROOT), str(ROOT / "tests" / "start")])
LEGACY_KERAS = {"TF_USE_LEGACY_KERAS": "1"}
_MODULES = (
    "tensorflow",
    "keras",
    "pytest",
    "tfdist.strategy",
    "tfdist.callbacks",
    "tfdist.optimizers",
    "tfdist.pipeline.pipeline_model",
    *(["keras_hub"] if importlib.util.find_spec("keras_hub") else []),
)


@functools.cache
def preloaded(legacy_keras: bool = False, without_tfdist: bool = False) -> str:
    """The socket of this process's server, which is started at the first call.

    With `legacy_keras` it is a second server, which has imported only TensorFlow, under
    TF_USE_LEGACY_KERAS=1. A third one, `without_tfdist`, is for references that no patch can have
    changed.
    """
    folder = tempfile.mkdtemp(prefix="tfdist-preloaded-")
    path = os.path.join(folder, "socket")
    environ = (
        os.environ
        | {"TF_CPP_MIN_LOG_LEVEL": "2", "PYTHONPATH": PYTHONPATH}
        | (LEGACY_KERAS if legacy_keras else {})
    )
    if legacy_keras:
        modules = ("tensorflow", "pytest")
    elif without_tfdist:
        modules = [name for name in _MODULES if not name.startswith("tfdist")]
    else:
        modules = _MODULES
    server = subprocess.Popen(
        [sys.executable, "-W", "ignore", __file__, path, *modules],
        env=environ,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        preexec_fn=die_with_parent,
    )
    if not server.stdout.readline():
        raise RuntimeError(
            "The server of preloaded processes did not start: run it by hand to see why."
        )
    atexit.register(_end, server, folder)
    return path


def _end(server: subprocess.Popen[bytes], folder: str) -> None:
    server.kill()
    server.wait()
    server.stdout.close()
    shutil.rmtree(folder, ignore_errors=True)


class Process:
    """A process forked from the server, in which `module:function` runs with the arguments in
    `sys.argv[1:]`.

    Its folder is that of its log, into which its standard output and errors go.
    """

    def __init__(
        self, path: str, function: str, argv: list[str], log: pathlib.Path, environ: dict[str, str]
    ) -> None:
        self._connection = socket.socket(socket.AF_UNIX)
        self._connection.connect(path)
        cpus = sorted(os.sched_getaffinity(0))
        request = {
            "function": function,
            "argv": argv,
            "log": str(log),
            "environ": environ,
            "cpus": cpus,
        }
        self._connection.sendall(json.dumps(request).encode() + b"\n")
        self._answers = self._connection.makefile()
        self.pid = int(self._answers.readline())
        self._code: int | None = None

    def wait(self, timeout_s: float | None = None) -> int:
        """The exit code, or minus the signal that ended the process.

        Raises:
            TimeoutError: If it does not end in time.
        """
        if self._code is None:
            if not select.select([self._connection], [], [], timeout_s)[0]:
                raise TimeoutError(f"Process {self.pid} did not end within {timeout_s:g} s.")
            self._code = int(self._answers.readline())
            self._answers.close()
            self._connection.close()
        return self._code

    def kill(self) -> None:
        """Ends the process, and what it started in its session."""
        if self._code is None:
            self._connection.shutdown(socket.SHUT_WR)


def execute() -> None:
    """Becomes another program."""
    os.execvp(sys.argv[1], sys.argv[1:])


def die_with_parent() -> None:
    """Has the kernel end this process when its parent ends."""
    pr_set_pdeathsig = 1
    ctypes.CDLL(None).prctl(pr_set_pdeathsig, signal.SIGKILL)


# In the server ------------------------------------------------------------------------------------


def _serve(path: str, *modules: str) -> None:
    for module in modules:
        importlib.import_module(module)
    _trace_something()
    # What is imported is neither looked at nor copied by the collector of each fork.
    gc.collect()
    gc.freeze()
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    listener.listen(16)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    print("ready", flush=True)
    while True:
        connection, _ = listener.accept()
        if not os.fork():
            listener.close()
            _keep(connection)
        connection.close()


def _trace_something() -> None:
    """Lets Python learn the kinds of tensors once for all forks.

    A graph alone starts no threads, which a fork would not have.
    """
    tf: Any = importlib.import_module("tensorflow")
    with tf.Graph().as_default():
        weight = tf.ones([2, 2])
        tf.gradients(
            tf.reduce_mean(tf.nest.map_structure(tf.matmul, (weight,), (weight,))[0] ** 2), weight
        )


def _keep(connection: socket.socket) -> None:
    """Starts the process, reports its id, and then how it ended; ends it when nobody listens any
    more.
    """
    die_with_parent()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    request = json.loads(connection.makefile().readline())
    pid = os.fork()
    if not pid:
        connection.close()
        _become(request)
    connection.sendall(f"{pid}\n".encode())
    threading.Thread(target=_kill_when_closed, args=(connection, pid), daemon=True).start()
    # The process stays a zombie, so that no other one can get its id while we may still kill it.
    ended = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    code = ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status
    _kill_session(pid)
    try:
        connection.sendall(f"{code}\n".encode())
    except OSError:
        pass
    os._exit(0)


def _kill_when_closed(connection: socket.socket, pid: int) -> None:
    select.select([connection], [], [])
    os.kill(pid, signal.SIGKILL)


def _kill_session(pid: int) -> None:
    """Ends what the process has left running."""
    try:
        os.killpg(pid, signal.SIGKILL)
    except ProcessLookupError:
        pass


def _become(request: dict[str, Any]) -> None:
    """Runs the function in this process as if Python had been started for it."""
    die_with_parent()
    os.setsid()
    os.chdir(os.path.dirname(request["log"]))
    os.environ.clear()
    os.environ.update(request["environ"])
    os.sched_setaffinity(0, request["cpus"])
    log = os.open(request["log"], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    sys.path[0] = str(ROOT)
    faulthandler.enable()
    importlib.import_module("numpy").random.seed()
    module, function = request["function"].split(":")
    sys.argv[1:] = request["argv"]
    sys.exit(getattr(importlib.import_module(module), function)())


if __name__ == "__main__":
    _serve(*sys.argv[1:])

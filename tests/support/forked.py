"""Scripts that are forked from the preloaded process, where a test starts them by a command line of
its own.

    (tmp_path / "train.py").write_text(forked(SCRIPT))

    launcher ── python train.py, a proxy ── the script, forked from the server of preloaded.py

The script gets the proxy's arguments, environment, folder, standard streams and namespaces. The
proxy forwards signals, and ends as the script does. Not for tests of what happens on import:
TensorFlow, Keras and most of tfdist are imported already.
"""

import contextlib
import ctypes
import os
import signal
import socket
import sys

from tests.support.preloaded import preloaded, Process, ROOT

_NAMESPACES = ("net", "uts", "mnt")  # those of a test host of netlab.py


def forked(source: str) -> str:
    """The source of a proxy for a script."""
    return (
        f"import sys; sys.path.insert(0, {str(ROOT)!r}); from tests.support.forked import proxy; "
        f"proxy({preloaded()!r}, {source!r})"
    )


def proxy(server: str, source: str) -> None:
    """Has the server fork a process for the script, and stands for it."""
    path = f"{server}.{os.getpid()}"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        listener.settimeout(120)
        argv = [path, str(os.getpid()), os.getcwd(), source, *sys.argv]
        script = Process(server, "tests.support.forked:run", argv, os.devnull, dict(os.environ))
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, lambda number, frame: _send(script.pid, number))
        with listener.accept()[0] as connection:
            socket.send_fds(connection, [b"streams"], [0, 1, 2])
    os.unlink(path)
    code = script.wait()
    if code < 0:
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    sys.exit(code)


def _send(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def run() -> None:
    """Runs the script in the forked process."""
    path, proxy_pid, folder, source, *sys.argv = sys.argv[1:]
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(path)
        for number, stream in enumerate(socket.recv_fds(connection, 16, 3)[1]):
            os.dup2(stream, number)
            os.close(stream)
    for name in _NAMESPACES:
        _join(f"/proc/{proxy_pid}/ns/{name}", f"/proc/self/ns/{name}")
    os.chdir(folder)
    exec(compile(source, "<script>", "exec"), {"__name__": "__main__"})


def _join(namespace: str, own: str) -> None:
    if os.readlink(namespace) != os.readlink(own):
        with open(namespace, "rb") as file:
            if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), namespace)

"""Restricts another process's listening sockets to loopback, for mpirun, which has no such setting.

It needs Linux 5.7, and the permission to trace that process. A parent process normally has that
permission, but not under Docker's default profile.
"""

import contextlib
import ctypes
import errno
import os
import pathlib
import socket
import sys

# The same on all architectures that TensorFlow supports. Some builds of Python lack `pidfd_open`.
_SYS_PIDFD_OPEN = 434
_SYS_PIDFD_GETFD = 438
_WILDCARDS = ("0.0.0.0", "::")


def restrict_to_loopback(pid: int) -> None:
    """Makes the sockets on which a process listens on all interfaces refuse other hosts.

    Raises:
        OSError: If the system does not allow it.
    """
    if sys.platform != "linux":
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    process = _system_call(_SYS_PIDFD_OPEN, pid, 0)
    try:
        for number in _socket_descriptors(pid):
            try:
                copy = _system_call(_SYS_PIDFD_GETFD, process, number, 0)
            except OSError as error:
                if error.errno == errno.EBADF:  # closed meanwhile
                    continue
                raise
            _restrict(copy)
    finally:
        os.close(process)


def _restrict(descriptor: int) -> None:
    """Restricts a socket if it is a wildcard listener, and closes this descriptor of it."""
    try:
        listener = socket.socket(fileno=descriptor)
    except OSError:  # the number has been reused for a file
        os.close(descriptor)
        return
    with listener:
        if (
            listener.family in (socket.AF_INET, socket.AF_INET6)
            and listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
            and listener.getsockname()[0] in _WILDCARDS
        ):
            # After a `shutdown`, mpirun would report failed accepts in a loop.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")


def _socket_descriptors(pid: int) -> list[int]:
    numbers = []
    for path in pathlib.Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if os.readlink(path).startswith("socket:"):
                numbers.append(int(path.name))
    return numbers


def _system_call(*arguments: int) -> int:
    result = int(ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, arguments)))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result

"""Sets the exit code from an exit handler, whose exceptions Python only prints."""

import ctypes


def fail_at_exit() -> None:
    """Makes this process exit with code 1, once Python has shut down.

    `os._exit` would lose what the script has written to files that it has not closed. The C
    library runs its handlers after Python has closed those.
    """
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(1), None)

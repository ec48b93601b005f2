"""Controls the emulator from inside a process that runs on it.

No function here initializes a GPU.
"""

import ctypes
import functools
import os


def is_active() -> bool:
    """Returns whether this process was started with emulated GPUs."""
    return os.environ.get("MOCKGPU") == "1"


def mark(text: str) -> None:
    """Adds an event of kind `mark` to this process's trace, if it writes one."""
    _library().mockgpu_mark(text.replace("\n", " ").encode())


def hang_nccl() -> None:
    """Makes every later NCCL operation of this process block its stream until its communicator is
    aborted.
    """
    _library().mockgpu_hang_nccl()


def hold_kernels_after(number: int | None) -> None:
    """Keeps kernels with a higher number in the trace from running; None lets all run."""
    _library().mockgpu_hold_kernels_after(ctypes.c_uint64(-1 if number is None else number))


def set_jitter(microseconds: int) -> None:
    """Delays each piece of work in this process's streams by a random time up to `microseconds`; 0
    turns that off.
    """
    _library().mockgpu_set_jitter(microseconds)


def set_rounding(seed: int) -> None:
    """Makes each GPU add in an order of its own, chosen by `seed`, its host and its index; 0 turns
    that off.
    """
    _library().mockgpu_set_rounding(seed)


@functools.cache
def _library() -> ctypes.CDLL:
    if not is_active():
        raise RuntimeError(
            "This process has no emulated GPUs. Start it with `python -m tests.gpu.emulator "
            "COMMAND...`."
        )
    return ctypes.CDLL("libmockgpu.so")

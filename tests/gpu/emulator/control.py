"""Controls the emulator from inside a process that runs on it.

No function here initializes a GPU.
"""

import contextlib
import ctypes
import functools
import os
from collections.abc import Iterator
from typing import NamedTuple


class Counters(NamedTuple):
    """What a process has asked of one GPU in a dry run."""

    launches: int
    flops: int  # of matrix products and convolutions
    host_waits: int
    nccl_calls: int  # the collectives of a group count as one
    nccl_bytes: int
    bytes_to_host: int
    copied_bytes: int  # within and between GPUs

    def since(self, earlier: "Counters") -> "Counters":
        return Counters(*(now - then for now, then in zip(self, earlier, strict=True)))


class LiveHandles(NamedTuple):
    """What a process has created and not yet destroyed, on all of its GPUs."""

    streams: int
    events: int
    communicators: int


class _Total(ctypes.Structure):
    _fields_ = (("calls", ctypes.c_uint64), ("amount", ctypes.c_uint64))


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


def live_handles() -> LiveHandles:
    """Returns the numbers of CUDA streams, CUDA events and NCCL communicators that exist now."""

    def live(kind: str) -> int:
        result = ctypes.c_int64()
        getattr(_library(), f"mockgpu_live_{kind}")(ctypes.byref(result))
        return result.value

    return LiveHandles(*map(live, LiveHandles._fields))


def counters(device: int) -> Counters:
    """Returns a dry run's totals so far, for an index into `CUDA_VISIBLE_DEVICES`."""

    def total(kind: str) -> _Total:
        result = _Total()
        _library().mockgpu_total(ctypes.byref(result), kind.encode(), device)
        return result

    return Counters(
        launches=total("launch").calls,
        flops=total("arithmetic").amount,
        host_waits=total("sync").calls + total("poll").calls,
        nccl_calls=total("nccl_group").calls + total("nccl_p2p").calls,
        nccl_bytes=total("nccl").amount + total("nccl_p2p").amount,
        bytes_to_host=total("d2h").amount,
        copied_bytes=total("d2d").amount + total("p2p").amount,
    )


def set_durations(
    seconds_per_flop: float, seconds_per_byte: float, seconds_per_network_byte: float = 0
) -> None:
    """Sets how long a dry run's products and convolutions take, and its all-reduces.

    The last argument is for all-reduces between the hosts that `MOCKGPU_GPUS_PER_HOST` defines.
    """
    durations = (seconds_per_flop, seconds_per_byte, seconds_per_network_byte)
    _library().mockgpu_set_durations(*map(ctypes.c_double, durations))


def assume_finite(is_enabled: bool) -> None:
    """Makes every flag that the host reads after a dry run's next product or convolution true.

    Call it before each step, so that loss scaling applies the gradients.
    """
    _library().mockgpu_assume_finite(is_enabled)


@contextlib.contextmanager
def reading_zeros() -> Iterator[None]:
    """Makes a dry run's copies to the host return zeros, so that all GPUs' checksums agree."""
    _library().mockgpu_read_zeros(True)
    try:
        yield
    finally:
        _library().mockgpu_read_zeros(False)


@functools.cache
def _library() -> ctypes.CDLL:
    if not is_active():
        raise RuntimeError(
            "This process has no emulated GPUs. Start it with `python -m tests.gpu.emulator "
            "COMMAND...`."
        )
    return ctypes.CDLL("libmockgpu.so")

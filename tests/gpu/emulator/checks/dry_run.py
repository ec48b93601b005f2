"""`dry_run FUNCTION` checks the dry-run mode, which the caller has turned on."""

import pathlib
import sys
import time
from ctypes import byref, c_float, c_size_t, c_void_p

import numpy as np

from tests.gpu.emulator import control
from tests.gpu.emulator.checks import driver
from tests.gpu.emulator.checks.driver import call, create

LARGE_BYTES = 2**31  # more than a message with values may have
WIDTH = 4096
PRODUCT_FLOPS = 2 * WIDTH**3


def allocate(device: int) -> c_void_p:
    call("cudaSetDevice", device)
    return create("cuMemAlloc_v2", c_size_t(LARGE_BYTES))


def multiply(matrix: c_void_p) -> None:
    one = byref(c_float(1))
    operand = (matrix, WIDTH)
    sizes = (WIDTH, WIDTH, WIDTH)
    handle = create("cublasCreate_v2")
    call("cublasSgemm_v2", handle, 0, 0, *sizes, one, *operand, *operand, one, *operand)


def all_reduce(buffer: c_void_p, communicator: c_void_p) -> None:
    options = (driver.NCCL_TYPES[np.uint8], driver.NCCL_SUM)
    call("ncclAllReduce", buffer, buffer, c_size_t(LARGE_BYTES), *options, communicator, None)


def large_work_is_counted_and_skipped() -> None:
    for device, communicator in enumerate(driver.connect()):
        buffer = allocate(device)
        call("cuMemsetD8Async", buffer, 1, c_size_t(LARGE_BYTES), None)
        call("cuMemcpyAsync", allocate(device), buffer, c_size_t(LARGE_BYTES), None)
        call("ncclGroupStart")
        all_reduce(buffer, communicator)
        all_reduce(buffer, communicator)
        call("ncclGroupEnd")
    multiply(buffer)
    module = create("cuModuleLoadData", b".entry kernel() { trap; }")
    kernel = create("cuModuleGetFunction", module, b"kernel")
    call("cuLaunchKernel", kernel, 100, 1, 1, 128, 1, 1, 0, None, None, None)
    assert driver.download(1, buffer, 1) == [0]

    expected = control.Counters(
        launches=2,
        flops=PRODUCT_FLOPS,
        host_waits=1,
        nccl_calls=1,
        nccl_bytes=2 * LARGE_BYTES,
        bytes_to_host=4,
        copied_bytes=LARGE_BYTES,
    )
    assert control.counters(1) == expected
    assert control.counters(0).launches == 0
    resident_pages = int(pathlib.Path("/proc/self/statm").read_text().split()[1])
    assert resident_pages * 4096 < LARGE_BYTES / 4


def small_values_are_real_unless_substituted() -> None:
    driver.all_reduce()
    number = driver.upload(0, np.float32([7]))
    with control.reading_zeros():
        assert driver.download(0, number, 1) == [0]

    flag = driver.upload(0, np.array([False]))
    control.assume_finite(True)
    assert driver.download(0, flag, 1, bool) == [False]
    multiply(allocate(0))
    assert driver.download(0, flag, 1, bool) == [True]
    assert driver.download(0, number, 1) == [7]
    control.assume_finite(False)
    assert driver.download(0, flag, 1, bool) == [False]


def durations_add_up_without_overshoot() -> None:
    """The second GPU waits for two seconds of products on the first, then all-reduces for one."""
    num_products = 100
    control.set_durations(2 / num_products / PRODUCT_FLOPS, 1 / LARGE_BYTES)
    control.set_jitter(20_000)  # late wake-ups, which would add a second
    first, second = driver.connect()
    buffer = allocate(0)
    start_s = time.monotonic()
    for _ in range(num_products):
        multiply(buffer)
    all_reduce(buffer, first)
    all_reduce(allocate(1), second)
    call("cuCtxSynchronize")
    elapsed_s = time.monotonic() - start_s
    assert 3 <= elapsed_s < 3.8, elapsed_s


def links_between_hosts_are_slower_and_shared() -> None:
    """Of two hosts with two GPUs each, one GPU has half of the link."""
    control.set_durations(0, 0.3 / LARGE_BYTES, 1 / LARGE_BYTES)
    for devices, expected_s in (((0, 1), 0.3), ((0, 1, 2, 3), 1), ((0, 2), 2)):
        communicators = driver.connect(devices)
        start_s = time.monotonic()
        for device, communicator in zip(devices, communicators, strict=True):
            all_reduce(allocate(device), communicator)
        call("cuCtxSynchronize")
        elapsed_s = time.monotonic() - start_s
        assert expected_s <= elapsed_s < expected_s + 0.6, (devices, elapsed_s)


if __name__ == "__main__":
    globals()[sys.argv[1]]()

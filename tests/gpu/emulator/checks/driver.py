"""`driver FUNCTION` calls CUDA and NCCL directly: rightly, or in a way that the emulator must
refuse.
"""

import ctypes
import resource
import sys
import time
from ctypes import byref, c_size_t, c_void_p

import ml_dtypes
import numpy as np

from tests.gpu.emulator import control

NCCL_TYPES = {
    np.int8: 0,
    np.uint8: 1,
    np.int64: 4,
    np.float16: 6,
    np.float32: 7,
    ml_dtypes.bfloat16: 9,
}
NCCL_SUM = 0
NOT_READY = 600
library = ctypes.CDLL("libmockgpu.so")


class UniqueId(ctypes.Structure):
    _fields_ = (("internal", ctypes.c_char * 128),)


def call(name, *arguments):
    status = getattr(library, name)(*arguments)
    assert status == 0, f"{name} returned {status}"


def create(name, *arguments):
    handle = c_void_p()
    call(name, byref(handle), *arguments)
    return handle


def upload(device, array):
    call("cudaSetDevice", device)
    address = create("cuMemAlloc_v2", c_size_t(array.nbytes))
    call("cuMemcpyHtoD_v2", address, array.ctypes, c_size_t(array.nbytes))
    return address


def download(device, address, count, dtype=np.float32):
    array = np.empty(count, dtype)
    call("cudaSetDevice", device)
    call("cuMemcpyDtoH_v2", array.ctypes, address, c_size_t(array.nbytes))
    return array.tolist()


def connect(devices=(0, 1)):
    unique_id = UniqueId()
    call("ncclGetUniqueId", byref(unique_id))
    call("ncclGroupStart")
    communicators = []
    for rank, device in enumerate(devices):
        call("cudaSetDevice", device)
        communicators.append(create("ncclCommInitRank", len(devices), unique_id, rank))
    call("ncclGroupEnd")
    return communicators


def start_all_reduce(communicators, values_by_rank, dtype=np.float32):
    addresses = []
    for rank, values in enumerate(values_by_rank):
        address = upload(rank, np.array(values, dtype))
        call(
            "ncclAllReduce",
            address,
            address,
            c_size_t(len(values)),
            NCCL_TYPES[dtype],
            NCCL_SUM,
            communicators[rank],
            None,
        )
        addresses.append(address)
    return addresses


def run_kernel(body):
    module = create("cuModuleLoadData", f".entry kernel() {{ {body} }}".encode())
    kernel = create("cuModuleGetFunction", module, b"kernel")
    one = (1, 1, 1)
    call("cuLaunchKernel", kernel, *one, *one, 0, None, None, None)
    call("cuCtxSynchronize")


def all_reduce():
    communicators = connect()
    for dtype in NCCL_TYPES:
        for rank, address in enumerate(start_all_reduce(communicators, [[1, 2], [10, 20]], dtype)):
            assert download(rank, address, 2, dtype) == [11, 22]


def send_and_receive():
    received = []
    for rank, communicator in enumerate(connect()):
        sources = [upload(rank, np.float32([rank, message])) for message in range(2)]
        targets = [upload(rank, np.float32([-1, -1])) for _ in sources]
        call("ncclGroupStart")
        for name, addresses in (("ncclSend", sources), ("ncclRecv", targets)):
            for address in addresses:
                call(
                    name, address, c_size_t(2), NCCL_TYPES[np.float32], 1 - rank, communicator, None
                )
        call("ncclGroupEnd")
        received += [(rank, address) for address in targets]
    assert [download(rank, address, 2) for rank, address in received] == [
        [1, 0],
        [1, 1],
        [0, 0],
        [0, 1],
    ]


def hang_until_abort():
    communicators = connect()
    control.hang_nccl()
    addresses = start_all_reduce(communicators, [[1], [10]])
    time.sleep(0.1)
    assert library.cuStreamQuery(None) == NOT_READY
    call("ncclCommAbort", communicators[1])
    assert download(1, addresses[1], 1) == [10]


def count_live_handles():
    assert control.live_handles() == (0, 0, 0)
    streams = [create("cuStreamCreate", 0), create("cudaStreamCreateWithPriority", 0, 0)]
    events = [create(name, 0) for name in ("cuEventCreate", "cudaEventCreate", "cuEventCreate")]
    communicators = connect()
    call("cuStreamSynchronize", None)  # the default stream is not the program's to destroy
    assert control.live_handles() == (2, 3, 2)
    call("cuStreamDestroy_v2", streams[0])
    call("cuEventDestroy_v2", events[0])
    call("cudaEventDestroy", events[1])
    call("ncclCommDestroy", communicators[0])
    assert control.live_handles() == (1, 1, 1)
    call("ncclCommAbort", communicators[1])
    assert control.live_handles() == (1, 1, 0)


def host_reads_device_memory():
    address = upload(0, np.float32([1]))
    print("reading", file=sys.stderr, flush=True)
    ctypes.string_at(address, 4)


def kernel_reads_host_memory():
    array = np.float32([1])
    run_kernel(f"ld.global.f32 %f1, [{array.ctypes.data}];")


def unknown_instruction():
    run_kernel("wgmma.fence.sync.aligned;")


def mismatched_collectives():
    start_all_reduce(connect(), [[1], [1, 2]])
    call("cuCtxSynchronize")


def two_ranks_on_one_gpu():
    connect(devices=(0, 0))


def missing_function():
    call("cufftCreate")


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    globals()[sys.argv[1]]()

#!/usr/bin/env bash
# Adds Horovod, built for NCCL, to an environment with TensorFlow for CUDA; without nvcc it is left out.
#
#   tools/horovod_nccl.sh FOLDER
#
# The wheel is built once. It takes NCCL and the CUDA runtime from the library path: NVIDIA's, or those of tests/gpu/emulator.
set -euo pipefail
folder=$1
pip=("$folder/bin/python" -m pip --disable-pip-version-check)
compiler=${CXX:-g++}
# CMake looks for the toolkit beside nvcc, so the real one must come before a wrapper.
export PATH="${CUDA_HOME:-/usr/local/cuda}/bin:$PATH"

for program in nvcc "$compiler"; do
    if ! command -v "$program" > /dev/null; then
        echo "No $program on this machine: Horovod for NCCL is left out." >&2
        exit 0
    fi
done

# NCCL need not be installed: TensorFlow's wheel has its header, and the linker only records the library's name.
packages=$("$folder/bin/python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))')
stub=$(mktemp -d)
trap 'rm -rf "$stub"' EXIT
echo 'void ncclGetUniqueId(void) {}' | "$compiler" -xc -shared -Wl,-soname,libnccl.so.2 -o "$stub/libnccl.so" -

export HOROVOD_GPU_OPERATIONS=NCCL HOROVOD_NCCL_LINK=SHARED CUDA_RUNTIME_LINK=SHARED
export HOROVOD_NCCL_INCLUDE=$packages/tensorflow/include/external/cuda_nccl/include HOROVOD_NCCL_LIB=$stub
# A driver compiles this architecture's PTX for any later GPU. The emulator cannot decompress nvcc's Zstandard.
export HOROVOD_BUILD_CUDA_CC_LIST=75 NVCC_APPEND_FLAGS=--no-compress

"${pip[@]}" install --quiet -e ".[horovod]" 'cmake<4'
wheel=$(docker/horovod_wheel.sh "$folder/bin/python")
"${pip[@]}" install --quiet --no-deps --force-reinstall "$wheel"

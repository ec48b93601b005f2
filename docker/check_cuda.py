"""Loads NVIDIA's libraries with TensorFlow's loader, without a GPU; exits with 1 if one is missing.

    python docker/check_cuda.py

On a machine with GPUs, TensorFlow registers none of them if one of these fails to load, and trains
on the CPU.
"""

import ctypes
import pathlib
import sys

import tensorflow as tf

LIBRARIES = ("CudaRuntime", "Cublas", "CublasLt", "Cufft", "Cusolver", "Cusparse", "Cudnn", "Nccl")
ABSL_OK = 1


def loads(framework: ctypes.CDLL, library: str) -> bool:
    """Calls `tsl::internal::DsoLoader::Get...DsoHandle`.

    That function returns an `absl::StatusOr<void*>` through a hidden pointer.
    """
    name = f"Get{library}DsoHandle"
    result = (ctypes.c_size_t * 2)()
    getattr(framework, f"_ZN3tsl8internal9DsoLoader{len(name)}{name}Ev")(result)
    return result[0] == ABSL_OK


def main() -> None:
    """Does nothing for a TensorFlow without CUDA."""
    if not tf.test.is_built_with_cuda():
        sys.stdout.write("This TensorFlow was built without CUDA.\n")
        return
    framework = ctypes.CDLL(
        str(pathlib.Path(tf.__file__).with_name("libtensorflow_framework.so.2"))
    )
    if missing := [library for library in LIBRARIES if not loads(framework, library)]:
        sys.exit(
            f"TensorFlow {tf.__version__} cannot load {', '.join(missing)}: install "
            "'tensorflow[and-cuda]>=2.22'."
        )
    sys.stdout.write(f"TensorFlow {tf.__version__} loads {', '.join(LIBRARIES)}.\n")


if __name__ == "__main__":
    main()

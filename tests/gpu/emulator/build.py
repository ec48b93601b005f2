"""Builds the emulator for this Python's TensorFlow, without importing it."""

import fcntl
import hashlib
import importlib.metadata
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

SOURCES = Path(__file__).parent / "src"
XLA_FLAGS = (
    "--xla_gpu_autotune_level=0",  # too slow to interpret
    "--xla_gpu_enable_command_buffer=",  # needs CUDA graphs
    "--xla_gpu_enable_triton_gemm=false",  # needs tensor cores
)


class BuildError(RuntimeError):
    """The emulator cannot be built in this environment."""


def environment() -> dict[str, str]:
    """Returns the variables that give a new process emulated GPUs.

    Builds the emulator if needed.
    """
    folder = build()
    return {
        "MOCKGPU": "1",
        "LD_LIBRARY_PATH": _prepend("LD_LIBRARY_PATH", [str(folder)], os.pathsep),
        "PATH": _prepend(
            "PATH", [str(folder / "bin"), str(Path(sys.executable).parent)], os.pathsep
        ),
        "XLA_FLAGS": _prepend("XLA_FLAGS", [f"--xla_gpu_cuda_data_dir={folder}", *XLA_FLAGS], " "),
        # Autotuning scans megabytes of guard zones with a kernel.
        "TF_CUDNN_USE_AUTOTUNE": "0",
        "TF_DISABLE_RZ_CHECK": "1",
        # TensorFlow compiles many elementwise kernels at their first use, which takes seconds in
        # every process.
        "TF_JIT_CACHE_DIR": f"{folder}-kernels",
    }


def build() -> Path:
    """Returns the folder with the emulator's libraries, which appears complete or not at all and
    never changes.
    """
    include = _installed_path("tensorflow", "tensorflow/include")
    sources = {
        path.relative_to(SOURCES): path.read_bytes()
        for path in sorted(SOURCES.rglob("*"))
        if path.is_file()
    }
    digest = hashlib.sha256(repr(sources).encode()).hexdigest()[:16]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "tfdist"
    folder = cache / f"mockgpu-tf{importlib.metadata.version('tensorflow')}-{digest}"
    if folder.exists():
        return folder
    cache.mkdir(parents=True, exist_ok=True)
    with open(cache / f"{folder.name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            _compile(sources, include, folder)
    return folder


def _compile(sources: dict[Path, bytes], include: Path, folder: Path) -> None:
    libdevice = _installed_path("nvidia-cuda-nvcc-cu12", "nvidia/cuda_nvcc/nvvm/libdevice")
    for program in ("make", "g++"):
        if shutil.which(program) is None:
            raise BuildError(
                f"The GPU emulator is built with {program}, which is not on PATH. Install it."
            )
    print("Building the GPU emulator: about a minute, once for this user", file=sys.stderr)
    with tempfile.TemporaryDirectory(dir=folder.parent) as temporary:
        work = Path(temporary)
        # Compile the bytes that were hashed: the checkout may change meanwhile.
        for name, content in sources.items():
            (work / name).parent.mkdir(parents=True, exist_ok=True)
            (work / name).write_bytes(content)
        shutil.copytree(libdevice, work / "out/nvvm/libdevice")
        command = [
            "make",
            "--silent",
            f"--jobs={len(os.sched_getaffinity(0))}",
            "BUILD=out",
            f"INCLUDE={include}",
        ]
        result = subprocess.run(command, cwd=work, capture_output=True, text=True)
        if result.returncode != 0:
            raise BuildError(f"The GPU emulator did not compile:\n{result.stdout}{result.stderr}")
        (work / "out").rename(folder)


def _installed_path(package: str, path: str) -> Path:
    try:
        return Path(str(importlib.metadata.distribution(package).locate_file(path)))
    except importlib.metadata.PackageNotFoundError:
        raise BuildError(
            f"The GPU emulator needs the package {package}, which {sys.executable} lacks. Install "
            "it."
        ) from None


def _prepend(variable: str, entries: list[str], separator: str) -> str:
    others = [
        entry
        for entry in os.environ.get(variable, "").split(separator)
        if entry and entry not in entries
    ]
    return separator.join(entries + others)

"""Runs all benchmarks in sequence, and lists those that failed at the end.

    sudo make bench                                     several hours
    sudo .venv/bin/python benchmarks/all.py input       only these

Benchmarks between test hosts need root.
"""

import os
import pathlib
import subprocess
import sys
import time

HERE = pathlib.Path(__file__).parent
EXCLUDED = (
    "all",
    "common",
    "first_step_models",
    "hosts",
    "partitioning_models",
    "profiles",
    "quick",
)
STARTS = {"layerwise": ["mpirun", "-np", "2"]}
TORCH = str(HERE.parent / ".venv-peers" / "bin" / "python")
KERAS_2 = str(HERE.parent / ".venv-addons" / "bin" / "python")
HUB = str(HERE.parent / ".venv-hub" / "bin" / "python")
PYTHONS = {"gpu_cost": str(HERE.parent / ".venv-gpu" / "bin" / "python")}
OPTIONS = {
    "accuracy": ["--restart"],
    "allreduce": ["--torch", TORCH],
    "gpu_cost": ["--hub", HUB],
    "scaling": ["--peers", TORCH, "--keras-2", KERAS_2],
    "small_steps": ["--torch", TORCH, "--keras-2", KERAS_2],
}
ENVIRON = {
    **os.environ,
    "PATH": f"{pathlib.Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "TF_CPP_MIN_LOG_LEVEL": "2",
}


def main() -> None:
    everything = sorted(file.stem for file in HERE.glob("*.py") if file.stem not in EXCLUDED)
    names = sys.argv[1:] or everything
    failed = [name for name in names if not run(name)]
    if "scaling" in names and not run("scaling", "--first-step"):
        failed.append("scaling --first-step")
    if failed:
        sys.exit(f"These have failed: {', '.join(failed)}.")


def run(name: str, *arguments: str) -> bool:
    """Runs a benchmark and returns whether it succeeded."""
    print(f"\n{name}.py", flush=True)
    begun_s = time.monotonic()
    command = [
        *STARTS.get(name, []),
        PYTHONS.get(name, sys.executable),
        f"benchmarks/{name}.py",
        *OPTIONS.get(name, []),
        *arguments,
    ]
    code = subprocess.run(command, cwd=HERE.parent, env=ENVIRON, check=False).returncode
    print(f"{name}.py took {(time.monotonic() - begun_s) / 60:.1f} minutes.", flush=True)
    return code == 0


if __name__ == "__main__":
    main()

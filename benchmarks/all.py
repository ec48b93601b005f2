"""Runs all benchmarks in sequence, and lists those that failed at the end.

    make bench-core                                     the core set, over an hour
    sudo make bench                                     all, several hours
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
GPU = str(HERE.parent / ".venv-gpu" / "bin" / "python")
PYTHONS = {"asynchronous_gpus": GPU, "fine_tuning": HUB, "gpu_cost": GPU, "horovod_calls": KERAS_2}
OPTIONS = {
    "accuracy": ["--restart"],
    "allreduce": ["--torch", TORCH],
    "dgc_accuracy": ["--restart"],
    "first_step": ["--core"],
    "gpu_cost": ["--hub", HUB],
    "recipe_accuracy": ["--restart"],
    "scaling": ["--peers", TORCH, "--keras-2", KERAS_2],
    "small_steps": ["--torch", TORCH, "--keras-2", KERAS_2],
}
# What each release measures again; it needs no root.
CORE = {
    "scaling": [
        *("--models", "mlp", "recommender", "vit", "gpt2", "resnet50", "mobilenet", "lstm"),
        *("--sides", "tfdist", "tfdist-xla", "by-hand", "by-hand-xla", "sync-bn", "sync-bn-xla"),
        *("jax", "keras-torch", "ddp", "ddp-unfused", "ddp-compiled", "horovod", "horovod-unfused"),
    ],
    "input_work": ["imagenet", "py_dataset", "text"],
    "first_step": [],
    "gpu_cost": ["--models", "resnet50", "--sides", "plain", "2x1"],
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
    if sys.argv[1:] == ["--core"]:
        failed = [name for name, arguments in CORE.items() if not run(name, *arguments)]
    else:
        failed = [name for name in sys.argv[1:] or everything if not run(name)]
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

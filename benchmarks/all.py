"""All benchmarks on this machine, one after the other.

    sudo make bench                                       about three hours; those between test hosts need root
    sudo .venv/bin/python benchmarks/all.py input idle    some of them

Goes on when one fails, and names those that have failed in the end.
"""

import os
import pathlib
import subprocess
import sys
import time

HERE = pathlib.Path(__file__).parent
NOT_MEANT = ("all", "common", "hosts", "quick")
STARTS = {"layerwise": ["mpirun", "-np", "2"], "step_profile": ["tfdist", "run", "-np", "2"]}
TORCH, KERAS_2, HUB = (
    str(HERE.parent / folder / "bin" / "python")
    for folder in (".venv-peers", ".venv-addons", ".venv-hub")
)
OPTIONS = {
    "allreduce": ["--torch", TORCH],
    "fit": ["--peers", TORCH, "--keras-2", KERAS_2],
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
    everything = sorted(file.stem for file in HERE.glob("*.py") if file.stem not in NOT_MEANT)
    failed = [name for name in sys.argv[1:] or everything if not run(name)]
    if failed:
        sys.exit(f"These have failed: {', '.join(failed)}.")


def run(name: str) -> bool:
    """Whether a benchmark came to its end."""
    print(f"\n{name}.py", flush=True)
    begun_s = time.monotonic()
    command = [
        *STARTS.get(name, []),
        HUB if name == "pipeline_balance" else sys.executable,
        f"benchmarks/{name}.py",
        *OPTIONS.get(name, []),
    ]
    code = subprocess.run(command, cwd=HERE.parent, env=ENVIRON, check=False).returncode
    print(f"{name}.py took {(time.monotonic() - begun_s) / 60:.1f} minutes.", flush=True)
    return code == 0


if __name__ == "__main__":
    main()

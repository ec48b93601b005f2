"""Runs the user's script under observation: `python -m tfdist.cli.verify.worker FOLDER SIDE`."""

import ast
import functools
import importlib
import os
import pathlib
import runpy
import sys

import numpy as np

from tfdist._compat.keras_package import PACKAGES
from tfdist._compat.patches import Patch
from tfdist.cli.verify.results import RANKS, REFERENCE, Result, Workspace


def main() -> None:
    """Runs the script as the reference or as a rank, until it has taken enough steps."""
    folder, side = sys.argv[1:]
    workspace = Workspace(folder)
    settings = workspace.read_settings()
    if settings.argv[0] != "-m":
        _apply_preamble(pathlib.Path(settings.argv[0]))

    # These import TensorFlow, which reads the environment that the preamble has set.
    from tfdist._compat.keras_version import choice
    from tfdist.cli.verify import file_guard, steps, strategies
    from tfdist.cli.verify.recorder import RankRecorder, Recorder, ReferenceRecorder, RepeatRecorder

    patch = Patch(lambda _: None, "`tfdist verify` observes a script that it cannot edit.")
    recorder: Recorder
    if side != RANKS:
        recorder = ReferenceRecorder(workspace) if side == REFERENCE else RepeatRecorder(workspace)
        choice.when_chosen(lambda: steps.average_output_losses(patch, recorder))
        strategies.install_stand_ins(patch, recorder)
    else:
        recorder = RankRecorder(workspace)
        strategies.force_exact_options(patch, recorder)

    guard = file_guard.FileGuard(workspace.path / side, workspace.start_ns, recorder)
    guard.install(patch)
    steps.hook_data_parallel(patch, recorder)
    choice.when_chosen(lambda: guard.install_for_keras(patch))
    choice.when_chosen(lambda: recorder.variables.install(patch))
    choice.when_chosen(lambda: steps.hook_model_methods(patch, recorder))
    _make_reproducible(patch, settings.seed, recorder.result)

    try:
        _run_script(settings.argv)
    except SystemExit as error:
        if error.code:
            raise
    finally:
        recorder.save_result()
    recorder.result.notes.add(f"The script ended before step {recorder.result.steps + 1}.")
    recorder.result.is_finished = True
    recorder.save_result()


def _apply_preamble(script: pathlib.Path) -> None:
    """Applies the script's top-level `os.environ["NAME"] = "value"` and imports of `tf_keras`.

    They select the Keras package and configure TensorFlow, which are imported before the script.
    """
    for statement in ast.parse(script.read_bytes(), str(script)).body:
        match statement:
            case ast.Assign(
                targets=[ast.Subscript(value=owner, slice=ast.Constant(value=str(name)))],
                value=ast.Constant(value=str(value)),
            ) if ast.unparse(owner) == "os.environ":
                os.environ[name] = value
            case ast.Import() | ast.ImportFrom() if " tf_keras" in ast.unparse(statement):
                importlib.import_module("tf_keras")


def _make_reproducible(patch: Patch, seed: int, result: Result) -> None:
    """Seeds Python, NumPy, TensorFlow and Keras, and makes GPUs compute in full float32."""
    import tensorflow as tf

    tf.config.experimental.enable_tensor_float_32_execution(False)
    for package in PACKAGES:
        if package in sys.modules:
            sys.modules[package].utils.set_random_seed(seed)

    default_rng = np.random.default_rng

    @functools.wraps(default_rng)
    def seeded_rng(seed: int | None = None) -> np.random.Generator:
        if seed is None:
            result.notes.add("Seeded np.random.default_rng(); in training it differs by rank.")
            seed = np.random.randint(2**31)
        return default_rng(seed)

    patch.set(np.random, "default_rng", seeded_rng)


def _run_script(argv: list[str]) -> None:
    if argv[0] == "-m":
        sys.argv = argv[1:]
        runpy.run_module(argv[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = list(argv)
        sys.path[0] = os.path.dirname(os.path.realpath(argv[0]))
        runpy.run_path(os.path.abspath(argv[0]), run_name="__main__")


if __name__ == "__main__":
    main()

"""Stores what a release writes, for the tests of this folder.

Run it for each new release, on Keras 3 and on Keras 2:

    git worktree add ../release COMMIT            # 0.1.0 is 85692dc, 1.0.0 is 362f4b6
    .venv/bin/python tests/compat/write_fixtures.py ../release
    .venv-addons/bin/python tests/compat/write_fixtures.py ../release

It needs mpirun. Each run writes fixtures/VERSION-kerasN.zip:

    NAME.keras           a compiled model after three steps
    NAME.json            its weights after three more
    checkpoints/NAME/    the folder of an interrupted training
    checkpoints/NAME.json    the outcome when the release itself resumes it
    api.json             the public names, with their parameters (Keras 3 only)
    network.json         what `tfdist plan --save-network` has measured (Keras 3 only)

Since 1.0.0 it also writes fixtures/features/VERSION-kerasN.zip, with such a folder and outcome for
each of feature_cases.py.

A new checkpoint format gets fixtures/formats/N-kerasN.zip at once, from the working tree, with the
trainings of format_cases.py:

    mpirun -np 2 python -m tests.compat.write_fixtures --format EMPTY_FOLDER
"""

import importlib.metadata
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile

FIXTURES = pathlib.Path(__file__).resolve().parent / "fixtures"
KERAS = importlib.metadata.version("keras").partition(".")[0]


def store(folder, name):
    """Archives a folder as a fixture.

    A development build has the last release's version, and must not replace what that wrote.
    """
    path = FIXTURES / f"{name}-keras{KERAS}.zip"
    if path.exists():
        raise FileExistsError(
            f"{path} exists. Remove it first, but only if it is not that of a release."
        )
    shutil.make_archive(str(path.with_suffix("")), "zip", folder)


def write_checkpoints(out, ranks):
    import cases
    import tensorflow as tf

    import tfdist

    shared = tfdist.HierarchicalStrategy()
    for name, case in cases.TRAININGS.items():
        if case.ranks != ranks:
            continue
        strategy = tf.distribute.get_strategy() if name == "pipeline" else shared
        folder = out / "checkpoints" / name
        outcome = cases.train(name, strategy, folder, interrupt=True)
        if outcome is None:
            copy = out.parent / "resumed" / name
            if shared.is_chief:
                shutil.copytree(folder, copy)
            outcome = cases.train(name, strategy, copy)
        # 0.1.0 and 1.0.0 cannot read their own bfloat16; a training that has ended must come back
        # as it is.
        else:
            outcome |= {"steps": 0, "logs": {}}
        if shared.is_chief:
            shutil.rmtree(folder / "report", ignore_errors=True)
            folder.with_suffix(".json").write_text(json.dumps(outcome))
    return shared.is_chief


def write_features(out, is_chief):
    import tfdist
    from tests.compat import feature_cases

    for name in feature_cases.features_of(tfdist.__version__):
        folder = out / name
        copy = out.parent / "resumed features" / name
        feature_cases.train(name, folder, 2)
        if is_chief:
            shutil.copytree(folder, copy)
        outcome = feature_cases.train(name, copy, 3)
        if is_chief:
            folder.with_suffix(".json").write_text(json.dumps(outcome))
    if is_chief:
        store(out, f"features/{tfdist.__version__}")


def write_format(out):
    import tfdist
    from tests.compat import format_cases
    from tfdist.state.checkpoint_file import FORMAT

    strategy = tfdist.HierarchicalStrategy()
    for name, train in format_cases.trainings(FORMAT).items():
        train(strategy, out / name, resumes=False)
        copy = out.parent / "resumed" / name
        if strategy.is_chief:
            shutil.copytree(out / name, copy)
        outcome = train(strategy, copy, resumes=True)
        if strategy.is_chief:
            (out / f"{name}.json").write_text(json.dumps(outcome))
    if strategy.is_chief:
        store(out, f"formats/{FORMAT}")


def write_models(out):
    import cases

    for name, make in cases.saved_models().items():
        model = make()
        cases.three_steps(model, name)
        model.save(out / f"{name}.keras")
        cases.three_steps(model, name)
        (out / f"{name}.json").write_text(json.dumps(cases.weights_of(model)))


def write_in_release(out, checkout, ranks):
    import tfdist

    assert pathlib.Path(tfdist.__file__).is_relative_to(out.parent), (
        f"{tfdist.__file__} is not that of the release"
    )
    is_chief = write_checkpoints(out, ranks)
    if ranks > 1:
        if tfdist.__version__ != "0.1.0":
            write_features(out.parent / "features", is_chief)
        return
    write_models(out)
    if KERAS == "3":
        import public_api

        (out / "api.json").write_text(
            json.dumps(public_api.describe(next(checkout.glob("docs/**/api.md")).read_text()))
        )


def main(checkout):
    version = re.search(r'__version__ = "(.+)"', (checkout / "tfdist" / "__init__.py").read_text())[
        1
    ]
    with tempfile.TemporaryDirectory() as temporary:
        work = pathlib.Path(temporary)
        shutil.copytree(checkout / "tfdist", work / "tfdist")
        shutil.copytree(checkout / "callbacks", work / "tfdist" / "callbacks")
        (work / "tests").symlink_to(FIXTURES.parents[1])
        (out := work / "out").mkdir()
        path = os.pathsep.join([str(pathlib.Path(sys.executable).parent), os.environ["PATH"]])
        environ = os.environ | {"PYTHONPATH": temporary, "PATH": path}
        mpirun = ["mpirun", "--allow-run-as-root", "--oversubscribe", "-np", "2"]
        script = [sys.executable, pathlib.Path(__file__).resolve(), out, checkout]
        commands = [[*script, "1"], [*mpirun, *script, "2"]]
        if KERAS == "3":
            (work / "sizes.json").write_text("[4096]")
            plan = [
                "plan",
                "sizes.json",
                "--max-devices",
                "2",
                "--save-network",
                out / "network.json",
            ]
            commands.append(
                [*mpirun, sys.executable, "-c", "from tfdist.cli import main; main()", *plan]
            )
        for command in commands:
            subprocess.run(command, cwd=work, env=environ, check=True)
        store(out, version)


if __name__ == "__main__":
    if sys.argv[1] == "--format":
        write_format(pathlib.Path(sys.argv[2]) / "out")
    elif len(sys.argv) == 2:
        main(pathlib.Path(sys.argv[1]).resolve())
    else:
        write_in_release(pathlib.Path(sys.argv[1]), pathlib.Path(sys.argv[2]), int(sys.argv[3]))

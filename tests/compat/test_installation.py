"""A TensorFlow that cannot be imported gets its cause and the command that repairs it."""

import os
import subprocess
import sys

import pytest

from tfdist._compat.installation import diagnose

REQUIRED = ["numpy>=1.26.0", "protobuf<8,>=6.31.1", 'nvidia-nccl-cu12; extra == "and-cuda"']
GOOD = {"tensorflow": "2.22.1", "numpy": "2.5.5", "protobuf": "7.0.0"}
REINSTALL = "pip install tensorflow==2.22.1 'numpy<2.6'"


@pytest.mark.parametrize(
    ("versions", "cause", "command"),
    [
        (GOOD | {"numpy": "2.6.0"}, "with numpy 2.6.0", "pip install 'numpy<2.6,>=1.26.0'"),
        (GOOD | {"protobuf": "4.25.9"}, "protobuf 4.25.9", "pip install 'protobuf<8,>=6.31.1'"),
        (
            {"tensorflow-cpu": "2.22.1", "protobuf": "7.0.0"},
            "without numpy",
            "pip install 'numpy<2.6,>=1.26.0'",
        ),
        (
            GOOD | {"tensorflow-cpu": "2.21.0"},
            "overwritten",
            f"pip uninstall -y tensorflow tensorflow-cpu && {REINSTALL}",
        ),
        (
            {"tensorflow-rocm": "2.20.0", "numpy": "2.6.0", "protobuf": "7.0.0"},
            "with numpy 2.6.0",
            "pip install 'numpy<2.6,>=1.26.0'",
        ),
        (GOOD, "has what it requires", f"pip uninstall -y tensorflow && {REINSTALL}"),
        ({"numpy": "2.6.0"}, "not installed", "pip install 'tensorflow==2.22.*' 'numpy<2.6'"),
    ],
)
def test_diagnosis(versions, cause, command):
    diagnosis = diagnose("OSError: broken", versions, REQUIRED)
    assert cause in diagnosis.cause
    assert "OSError: broken" in diagnosis.cause
    assert diagnosis.command == command


def test_numpy_is_not_blamed_for_a_tensorflow_that_may_support_it():
    versions = GOOD | {"tensorflow": "2.23.0", "numpy": "2.6.0"}
    assert "numpy" not in diagnose("OSError", versions, REQUIRED).cause


def run_with_broken_tensorflow(arguments, folder):
    """Returns the output of a Python that has NumPy 2.6, as far as TensorFlow and pip can tell."""
    for name, text in {
        "tensorflow/__init__.py": "raise AttributeError('_tf_api_names')",
        "numpy-2.6.0.dist-info/METADATA": "Name: numpy\nVersion: 2.6.0\n",
    }.items():
        (folder / name).parent.mkdir()
        (folder / name).write_text(text)
    result = subprocess.run(
        [sys.executable, *arguments],
        env=os.environ | {"PYTHONPATH": str(folder)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 1
    return result.stdout + result.stderr


@pytest.mark.parametrize(
    "arguments",
    [
        ["-c", "import tfdist; tfdist.distribute()"],
        ["-c", "import tfdist.cli; tfdist.cli.main()", "check"],
        ["-c", "import tfdist.cli; tfdist.cli.main()", "check", "--json"],
    ],
    ids=["distribute", "check", "json"],
)
def test_the_user_is_told_the_repair(arguments, tmp_path):
    output = run_with_broken_tensorflow(arguments, tmp_path)
    assert "cannot be imported with numpy 2.6.0 (AttributeError: _tf_api_names)" in output
    assert "pip install 'numpy<" in output


def test_an_environment_without_pip_is_repaired_with_uv(tmp_path):
    script = "import sys, tfdist; sys.modules['pip'] = None; tfdist.distribute()"
    assert "uv pip install 'numpy<" in run_with_broken_tensorflow(["-c", script], tmp_path)


def test_a_script_that_imports_tensorflow_itself_is_sent_to_the_check(tmp_path):
    run = ["-c", "import tfdist.cli; tfdist.cli.main()", "run", "-np", "2"]
    output = run_with_broken_tensorflow([*run, "-c", "import tensorflow"], tmp_path)
    assert "`tfdist check` names the cause" in output

"""What is uploaded: the source holds all that tests need, and the wheel works alone."""

import os
import pathlib
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import venv
import zipfile

import pytest

import tfdist
from tests.support.harness import launch_environ

ROOT = pathlib.Path(__file__).parent.parent
# What the README's `pip install '.[tensorflow-cpu]'` does not bring.
OF_OTHER_EXTRAS = (
    "cryptography",
    "grain",
    "horovod",
    "matplotlib",
    "mpi4py",
    "prometheus_client",
    "pysyncobj",
)
UNUSED = ("scipy.signal", "sklearn")  # Keras imports them where they are installed, which is slow
NOT_SOURCE = (".git", ".venv*", ".*_cache", ".hypothesis", "__pycache__", "*.egg-info", "_build")
PROGRAM = """
import pathlib, keras, numpy as np, tfdist
assert pathlib.Path(tfdist.__file__).is_relative_to({site!r}), tfdist.__file__
assert pathlib.Path(tfdist.callbacks.__file__).is_relative_to({site!r})
strategy = tfdist.HierarchicalStrategy()
assert strategy.size == 2
with strategy.scope():
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile(tfdist.optimizers.LARS(0.1), "mse")
warmup = tfdist.callbacks.LearningRateWarmup(epochs=1)
model.fit(np.ones((8, 2)), np.ones((8, 1)), verbose=0, callbacks=[warmup])
"""


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    for tool in ("build", "twine"):
        pytest.importorskip(
            tool, reason="it is in the extra `dev`, which this environment does not have"
        )
    folder = tmp_path_factory.mktemp("dist")
    source = tmp_path_factory.mktemp("source")
    # A build stages its files in the source folder under a fixed name, and each pytest-xdist worker
    # runs this fixture for itself.
    shutil.copytree(ROOT, source, ignore=shutil.ignore_patterns(*NOT_SOURCE), dirs_exist_ok=True)
    environ = {name: value for name, value in os.environ.items() if name != "PYTHONWARNINGS"}
    argv = [sys.executable, "-m", "build", "--no-isolation", "--outdir", str(folder), str(source)]
    subprocess.run(argv, check=True, env=environ, stdout=subprocess.DEVNULL)
    return folder


@pytest.mark.slow
def test_the_source_holds_what_tests_need(built):
    with tarfile.open(next(built.glob("*.tar.gz"))) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    tracked = {
        path.relative_to(ROOT).as_posix()
        for folder in ("tests", "examples", "docker")
        for path in (ROOT / folder).rglob("*.*")
    }
    needed = {name for name in tracked if "__pycache__" not in name}
    assert not needed - names
    assert {
        "Makefile",
        "setup.cfg",
        "README.md",
        "callbacks/__init__.py",
        "locks/current.txt",
        "tools/environment.sh",
    } <= names


@pytest.mark.essential
def test_the_wheel_holds_the_packages_and_no_more(built):
    with zipfile.ZipFile(next(built.glob("*.whl"))) as archive:
        names = archive.namelist()
    assert {
        "tfdist/py.typed",
        "tfdist/callbacks/__init__.py",
        "tfdist/cli/app.py",
        "tfdist/pipeline/layers/graph.py",
    } <= set(names)
    assert {name.partition("/")[0] for name in names} == {
        "tfdist",
        f"tfdist-{tfdist.__version__}.dist-info",
    }
    for folder, installed in (("tfdist", "tfdist"), ("callbacks", "tfdist/callbacks")):
        assert {
            f"{installed}/{path.relative_to(ROOT / folder)}"
            for path in (ROOT / folder).rglob("*.py")
        } <= set(names)


@pytest.mark.slow
def test_the_description_is_fit_to_be_shown(built):
    subprocess.run(
        [sys.executable, "-m", "twine", "check", "--strict", *map(str, built.iterdir())], check=True
    )


@pytest.mark.slow
def test_the_wheel_works_in_an_empty_environment(built, tmp_path):
    home = tmp_path / "environment"
    empty = tmp_path / "empty"
    install(next(built.glob("*.whl")), home)
    empty.mkdir()
    (empty / "train.py").write_text(PROGRAM.format(site=str(home)))
    environ = launch_environ(tmp_path) | {"PYTHONPATH": ""}
    subprocess.run(
        [home / "bin" / "tfdist", "run", "-np", "2", "train.py"], check=True, cwd=empty, env=environ
    )
    check = [home / "bin" / "tfdist", "check", "--json"]
    # A machine may have faults.
    report = subprocess.run(
        check, check=False, cwd=empty, env=environ, stdout=subprocess.PIPE
    ).stdout
    assert b'"sum_is_right": true' in report


def install(wheel, home):
    """Makes an environment with the wheel.

    Tests have no network: it borrows TensorFlow, but not the hook that finds this clone.
    """
    venv.create(home, symlinks=True)
    subprocess.run(
        [sys.executable, "-m", "pip", "--python", home, "install", "--quiet", "--no-deps", wheel],
        check=True,
    )
    site = pathlib.Path(sysconfig.get_path("purelib", vars={"base": home}))
    hidden = f"import sys; sys.modules.update(dict.fromkeys({OF_OTHER_EXTRAS + UNUSED}))"
    (site / "borrowed.pth").write_text(f"{sysconfig.get_path('purelib')}\n{hidden}\n")

"""Which proof each kind of job asks for, and the key file."""

import errno
import os
import pathlib
import stat
import tempfile
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from tests.support.cluster import platform_variables as variables
from tests.support.cluster.platform_variables import LOOPBACK_HOSTS, PLATFORMS
from tests.support.errors import refused
from tfdist.cluster.authentication import (
    choose_methods,
    find_key,
    how_to_set_key,
    Method,
    TRUSTED_NETWORK,
)
from tfdist.cluster.key_file import home_key, read_key, temporary_key
from tfdist.cluster.launch import KEY, read_launch
from tfdist.errors import LaunchError

HOME, TEMPORARY, HOSTS = Method.HOME_KEY, Method.TEMPORARY_KEY, Method.LISTED_HOST
SLURM = {"SLURM_JOB_ID": "7"}
POD = {"KUBERNETES_SERVICE_HOST": "10.96.0.1"}


def job(platform, hosts=("a", "b"), rank=0, **settings):
    environ = platform(list(hosts), rank, 2222) | settings
    return read_launch(environ), environ


@pytest.fixture(autouse=True)
def temporary_folder(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path_factory.mktemp("tmp")))


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize(
    ("platform", "settings", "expected"),
    [
        (variables.tfjob, {}, (HOSTS,)),
        (variables.tfjob, POD, (HOSTS,)),
        (variables.tfjob, SLURM, (HOME,)),
        (variables.srun, {}, (HOME,)),
        (variables.sagemaker, {}, (HOSTS,)),
        (variables.skypilot, POD, (HOSTS,)),
        (variables.generic, {}, (HOME,)),
        (variables.generic, SLURM | POD, (HOME,)),
        (variables.generic, POD, ()),
        (variables.trainjob, {}, ()),
        (variables.pytorchjob, {}, ()),
    ],
)
def test_the_methods_of_a_job_on_several_hosts(platform, settings, expected, rank):
    assert choose_methods(*job(platform, rank=rank, **settings)) == expected


@pytest.mark.parametrize("platform", PLATFORMS)
def test_a_job_on_loopback_uses_a_key_file(platform):
    assert choose_methods(*job(platform, LOOPBACK_HOSTS)) == (HOME, TEMPORARY)


def test_a_job_on_one_host_uses_a_key_file():
    step = {"SLURM_STEP_NODELIST": "a", "SLURM_STEP_TASKS_PER_NODE": "2"}
    assert choose_methods(*job(variables.srun, **step)) == (HOME, TEMPORARY)


def test_a_name_that_looks_like_loopback_is_another_host():
    assert choose_methods(*job(variables.tfjob, ["127.a.org", "127.b.org"])) == (HOSTS,)


@pytest.mark.parametrize("key", ["secret", TRUSTED_NETWORK])
@pytest.mark.parametrize("platform", PLATFORMS)
def test_a_given_key_needs_no_file(platform, key, tmp_path):
    assert find_key(*job(platform, HOME=str(tmp_path), **{KEY: key})) == key
    assert not list(tmp_path.iterdir())


def test_a_job_without_any_method_is_refused():
    with refused(LaunchError, launcher="Kubeflow") as caught:
        find_key(*job(variables.trainjob, **{KEY: " "}))
    assert "kubectl create secret" in str(caught.value)


@pytest.mark.parametrize(
    ("platform", "word"),
    [
        (variables.sagemaker, "estimator"),
        (variables.skypilot, "sky launch"),
        (variables.srun, "srun"),
        (variables.generic, "export"),
    ],
)
def test_the_advice_suits_the_platform(platform, word):
    advice = how_to_set_key(*job(platform))
    assert word in advice
    assert f"{KEY}={TRUSTED_NETWORK}" in advice


@pytest.fixture(params=["missing", "read-only", "without hard links"])
def unusable_home(request, tmp_path, monkeypatch):
    """Root may write anywhere, so a mock stands for the file system."""
    if request.param == "missing":
        yield str(tmp_path / "absent")
    else:
        owner, name, code = {
            "read-only": (pathlib.Path, "mkdir", errno.EROFS),
            "without hard links": (os, "link", errno.EPERM),
        }[request.param]
        original = getattr(owner, name)

        def fail_at_home(path, *arguments, **options):
            if str(path).startswith(str(tmp_path)):
                raise OSError(code, os.strerror(code))
            return original(path, *arguments, **options)

        monkeypatch.setattr(owner, name, fail_at_home)
        yield str(tmp_path)
    assert not (tmp_path / "absent").exists()
    assert not list(tmp_path.rglob("key*"))


def test_without_a_home_one_machine_uses_its_temporary_folder(unusable_home):
    key = find_key(*job(variables.tfjob, LOOPBACK_HOSTS, HOME=unusable_home))
    assert key == temporary_key()


@pytest.mark.parametrize("platform", [variables.srun, variables.tfjob])
def test_without_a_home_a_job_under_slurm_is_refused(platform, unusable_home):
    with refused(LaunchError, key_file=...) as caught:
        find_key(*job(platform, HOME=unusable_home, **SLURM))
    assert KEY in str(caught.value)


def test_without_a_home_or_a_list_of_hosts_a_job_is_refused(unusable_home):
    with refused(LaunchError, key_file=...):
        find_key(*job(variables.generic, HOME=unusable_home))


def test_racing_processes_get_one_private_key(tmp_path):
    environ = {"HOME": str(tmp_path)}
    with mock.patch("os.path.lexists", return_value=False), ThreadPoolExecutor(16) as pool:
        (key,) = set(pool.map(home_key, [environ] * 16))
    (path,) = (tmp_path / ".local/state/tfdist").iterdir()
    assert (path.read_text(), stat.S_IMODE(path.stat().st_mode)) == (f"{key}\n", 0o600)
    assert home_key({"XDG_STATE_HOME": str(tmp_path / "other")}) != key


def test_an_existing_key_needs_no_writable_home(tmp_path):
    key = read_key(tmp_path / "key")
    with mock.patch("tempfile.NamedTemporaryFile", side_effect=OSError(errno.EROFS, "")):
        assert read_key(tmp_path / "key") == key


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620])
def test_a_key_that_is_open_to_others_stops_the_job(mode, tmp_path):
    home_key({"HOME": str(tmp_path)})
    path = tmp_path / ".local/state/tfdist/key"
    path.chmod(mode)
    with refused(LaunchError, path=str(path), mode=...):
        find_key(*job(variables.srun, HOME=str(tmp_path)))


def test_the_key_of_another_user_is_refused(tmp_path):
    read_key(tmp_path / "key")
    owner = os.geteuid()
    with mock.patch("os.geteuid", return_value=owner + 1), refused(LaunchError, owner=owner):
        read_key(tmp_path / "key")


@pytest.mark.parametrize(
    "create",
    [
        lambda path: path.touch(0o600),
        lambda path: os.mkfifo(path, 0o600),
        lambda path: path.mkdir(0o700),
        lambda path: path.symlink_to("real"),
    ],
    ids=["empty", "pipe", "folder", "link"],
)
def test_anything_but_a_key_file_is_refused(create, tmp_path):
    read_key(tmp_path / "real")
    create(tmp_path / "key")
    with refused(LaunchError, path=str(tmp_path / "key")):
        read_key(tmp_path / "key")

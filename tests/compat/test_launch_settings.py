"""Host files and environments that started the right job on 1.0.0 still do."""

import json

import pytest

from tests.support.cli.run import run
from tfdist.cli.hosts import read_hostfile


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("a,b", ("a", "b")),
        ("a:2, b slots=3\nc", ("a:2", "b:3", "c")),
        ("a cpu=16 slots=2", ("a:2",)),
        ("a:2 slot=7", ("a:2",)),
    ],
)
def test_host_files(text, hosts):
    assert read_hostfile(text) == hosts


def test_an_unknown_host_setting_is_named_and_ignored(caplog):
    assert read_hostfile("a slots=2 gpus=4\nb rack=r1") == ("a:2", "b")
    assert "gpus=4" in caplog.text
    assert "rack=r1" in caplog.text


def test_options_may_repeat_the_host_file(tmp_path):
    path = tmp_path / "hosts"
    path.write_text("a slots=2\nb slots=1\n")
    options = ("--json", "--launcher", "tensorflow", "--hostfile", str(path))
    assert "a:2,b:1" in json.loads(run(*options, "-H", "a,b", "x.py").output)["command"]
    assert run(*options, "-H", "a:3,b", "x.py").exit_code == 2

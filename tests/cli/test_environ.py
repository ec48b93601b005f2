"""Which variables reach other hosts, and how they are encoded."""

import os
import subprocess

import pytest

from tests.support.cli.environ import AWKWARD
from tests.support.cli.run import run
from tests.support.errors import refused
from tfdist.cli.environ import export_line, forwarded_environ, read_exports, with_exports
from tfdist.errors import InvalidArgumentError


def test_names_and_prefixes():
    environ = dict.fromkeys(["AWS_A", "AWS_B", "EMPTY", "HF_TOKEN", "HF_TOKEN_2", "TF_SEED"], "")
    exports = read_exports(["AWS_*,EMPTY", "HF_TOKEN"], environ)
    assert exports == ("AWS_A", "AWS_B", "EMPTY", "HF_TOKEN")
    assert list(forwarded_environ(environ, exports)) == [*exports, "TF_SEED"]
    with refused(InvalidArgumentError, name="HF_TOKN"):
        read_exports(["HF_TOKN"], environ)


@pytest.mark.parametrize("option", ["PATH=hunter2", "hunter2/+", "*", ""])
def test_a_value_is_refused_and_not_repeated(option):
    result = run("-x", option, "--dry-run", "x.py")
    assert result.exit_code == 2
    assert "-x takes" in result.output
    assert "hunter2" not in result.output


@pytest.mark.parametrize("shell", ["sh", "bash --posix"])
def test_a_shell_reads_any_value_and_leaves_the_rest_of_stdin(shell):
    value = AWKWARD + os.fsdecode(b"\xff")
    line = export_line({"UID": "7", "no-name": "1", "EMPTY": "", "VALUE": value})
    command = with_exports("printenv EMPTY; printenv VALUE; cat").replace("sh", shell, 1)
    output = subprocess.check_output(command, shell=True, input=os.fsencode(line + "rest"))
    assert os.fsdecode(output) == f"\n{value}\nrest"

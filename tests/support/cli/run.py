"""What `cli/test_run.py` shares with other tests."""

import sys

from typer.testing import CliRunner

from tfdist.cli.app import app

TFDIST = [sys.executable, "-c", "from tfdist.cli import main; main()"]


def run(*argv):
    return CliRunner().invoke(app, ["run", *argv])

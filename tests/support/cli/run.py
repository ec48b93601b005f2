"""Helpers that invoke the command line for tests of `tfdist run`."""

import sys

from typer.testing import CliRunner

from tfdist.cli.app import app

TFDIST = [sys.executable, "-c", "from tfdist.cli import main; main()"]


def run(*argv):
    return CliRunner().invoke(app, ["run", *argv])

"""Network figures and a command runner for tests of `tfdist plan`."""

from typer.testing import CliRunner

from tfdist.cli.app import app

NETWORK = {
    "inside": {"latency_s": 1e-5, "bytes_per_s": 1e10},
    "across": {"latency_s": 1e-4, "bytes_per_s": 1e8},
    "add_bytes_per_s": 1e10,
}


def run(*argv):
    return CliRunner().invoke(app, [str(argument) for argument in argv])

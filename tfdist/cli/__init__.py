"""The `tfdist` command line.

`app` registers the commands `run`, `check`, `plan`, `selftest`, `verify` and `member`, each of
which has a module or package of that name. Start with `run`: `start` builds a launcher's command
line, `follow` runs it and merges the output, and `rank` wraps the script in each process. `workers`
is the built-in launcher, which needs only Python and ssh: through `remote` it runs an `agent` on
each other host, and through `pmix` it starts MPI ranks on this one. `environ` and `horovodrun` keep
forwarded variables off command lines.
"""


def main() -> None:
    """Runs the command line; the entry point of the script `tfdist`."""
    from tfdist.cli.app import app  # not for each rank, which imports this package too

    app()

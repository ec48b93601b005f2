"""Runs a command with emulated GPUs: `python -m tests.gpu.emulator COMMAND...`."""

import os
import sys

from tests.gpu.emulator.build import BuildError, environment


def main(command: list[str]) -> None:
    if not command:
        sys.exit("usage: python -m tests.gpu.emulator COMMAND...")
    try:
        variables = os.environ | environment()
    except BuildError as error:
        sys.exit(str(error))
    print("Running on EMULATED GPUs, which shows correctness, not speed.", file=sys.stderr)
    try:
        os.execvpe(command[0], command, variables)
    except OSError as error:
        sys.exit(f"Cannot run {command[0]}: {error.strerror}.")


if __name__ == "__main__":
    main(sys.argv[1:])

"""Audits every program, with Keras's step and a custom one, on three layouts; `make audit` runs it.

    python -m tests.audit dgc lars        only these, with the operations that they wait for

Prints how often each step waits for the host, and each gradient that leaves its device; exits with 1 if one does, or
if a step waits more often than its program allows.
"""

import os
import sys
import tempfile

from tests.audit.test_placement import audit_all
from tests.harness import Layout, run_on_ranks
from tests.references import FOLDER

LAYOUTS = {"1 x 2": Layout(1, 3), "2 x 1": Layout(2, 2, "tensorflow"), "2 x 2": Layout(2, 3, "tensorflow")}


def audit(name):
    output = run_on_ranks(audit_all, LAYOUTS[name], 1800, {"TFDIST_TEST_AUDIT": " ".join(sys.argv[1:])})
    found = "".join(f"{name}  {line.removeprefix('audit ')}\n" for line in output.splitlines() if line.startswith("audit "))
    sys.stdout.write(found)
    sys.stdout.flush()
    return "FAULT" not in found


def main():
    with tempfile.TemporaryDirectory() as os.environ[FOLDER]:  # all layouts share what one process gives
        sys.exit(not all(list(map(audit, LAYOUTS))))


main()

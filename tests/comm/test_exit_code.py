"""A failure that is found at exit sets the exit code, and loses no output."""

import gzip
import subprocess
import sys

SCRIPT = """
import atexit, gzip
from tfdist.comm.exit_code import fail_at_exit

log = open("log", "w")
atexit.register(log.write, "last")
atexit.register(fail_at_exit)
log.write("first ")
archive = gzip.open("archive", "wt")
archive.write("weights")
print("done")
"""


def test_files_that_the_script_leaves_open_are_complete(tmp_path):
    command = [sys.executable, "-c", SCRIPT]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (1, "done\n"), result.stderr
    assert (tmp_path / "log").read_text() == "first last"
    assert gzip.decompress((tmp_path / "archive").read_bytes()) == b"weights"

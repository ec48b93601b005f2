"""Tells `tfdist run` of an uncaught exception before the process has exited.

Exiting can take seconds. Meanwhile the other ranks fail too, and the launcher then kills this one.
"""

import contextlib
import os
import sys

CAPTURED = "TFDIST_OUTPUT_CAPTURED"  # "1" if `tfdist run` holds back this rank's output
NOTICE = "tfdist: this rank is exiting after an uncaught exception.\n"


def announce_exception() -> None:
    """Marks the end of the traceback in this rank's output, if that is captured."""
    if os.environ.get(CAPTURED) != "1":
        return
    with contextlib.suppress(OSError, ValueError):  # the stream is closed
        print(NOTICE, end="", file=sys.__stderr__, flush=True)

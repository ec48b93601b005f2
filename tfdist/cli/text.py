"""Reads text of a limited size, as editors and shells save it."""

import json
import os
import pathlib
import selectors
import subprocess
import time
from typing import cast, IO

from tfdist.limits import check_limit


def decode(data: bytes) -> str:
    """Decodes UTF-8, UTF-16 or UTF-32, with or without byte order marks, or else Windows-1252."""
    try:
        return data.decode(json.detect_encoding(data)).replace("\ufeff", "")
    except UnicodeDecodeError:
        return data.removeprefix("\ufeff".encode()).decode("cp1252", errors="replace")


def read_text(path: pathlib.Path, max_bytes: int) -> str:
    """Returns the text of a file or pipe, of which it reads no more than the limit."""
    with path.open("rb") as file:
        data = file.read(max_bytes + 1)
    check_limit(str(path), len(data), max_bytes, "bytes")
    return decode(data)


def read_output(program: str, max_bytes: int, timeout_s: float) -> str:
    """Returns what a program prints, and kills it if that takes too long or exceeds the limit.

    Raises:
        InvalidArgumentError: If it prints too much.
        subprocess.SubprocessError: If it fails or times out.
    """
    deadline_s = time.monotonic() + timeout_s
    output = bytearray()
    with (
        subprocess.Popen([program], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as child,
        selectors.DefaultSelector() as selector,
    ):
        pipe = cast(IO[bytes], child.stdout)
        selector.register(pipe, selectors.EVENT_READ)
        try:
            while True:
                left_s = deadline_s - time.monotonic()
                if left_s <= 0 or not selector.select(left_s):
                    raise subprocess.TimeoutExpired(program, timeout_s)
                if not (chunk := os.read(pipe.fileno(), 2**16)):
                    break
                output += chunk
                check_limit(f"The output of {program}", len(output), max_bytes, "bytes")
            if code := child.wait(left_s):
                raise subprocess.CalledProcessError(code, program)
        finally:
            child.kill()
    return decode(bytes(output))

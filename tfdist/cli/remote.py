"""The built-in launcher's ranks on other hosts: one ssh connection per host, to its `agent`."""

import contextlib
import functools
import json
import os
import queue
import re
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from typing import IO

from tfdist.cli.agent import EXIT_MARKER, EXIT_RECORD, write_all
from tfdist.cli.environ import export_line, forwarded_environ, with_exports
from tfdist.cli.hosts import split_user
from tfdist.cli.rank import kill_with_parent
from tfdist.cli.start import is_address, Job, ssh_command
from tfdist.cluster.launch import KEY, secret

FILES_PER_HOST = 2  # the stdin and stdout of ssh
_CONNECTION_LOST = 255  # as ssh reports it
_AGENT_FAILED = (1, 126, 127)  # Python's code for an import error, and a shell's for no Python
_SETTINGS_S = 30.0  # for ssh to print its settings


def agent_command(job: Job, host: str) -> list[str]:
    """Returns the command that starts the agent on a host, in this folder if it exists there."""
    agent = shlex.join([sys.executable, "-m", "tfdist.cli.agent"])
    script = f"cd {shlex.quote(os.getcwd())} 2> /dev/null; exec {agent}"
    return ssh_command(job, host, with_exports(script))


def host_address(job: Job, host: str) -> str:
    """Returns the name or address of a host, which may be an alias that only ssh knows."""
    name = split_user(host)[1]
    if is_address(host) or ":" in name:
        return name
    program, *arguments = ssh_command(job, host, "true")
    address = _read_hostname(program, "-G", *arguments)
    # Loopback is this end of a tunnel, which other hosts cannot use.
    if not address or address in ("localhost", "127.0.0.1", "::1"):
        return name
    return f"[{address}]" if ":" in address else address


@functools.cache
def _read_hostname(*argv: str) -> str:
    """Returns the `hostname` that an `ssh -G` prints, or "" if it fails."""
    try:
        output = subprocess.check_output(
            argv, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=_SETTINGS_S
        )
    except (OSError, subprocess.SubprocessError):
        return ""  # the login will report the error
    match = re.search(r"^hostname (\S+)$", os.fsdecode(output), re.MULTILINE)
    return match[1] if match else ""


class RemoteHost:
    """A connection to a host. Threads do its I/O, so that a slow host delays no other.

    Attributes:
        ssh: The local end of the connection.
        exit_codes: The codes of the ranks that have exited, by rank.
        lost_code: None while connected. Afterwards, the exit code of every rank that has not
            reported its own.
    """

    def __init__(self, job: Job, host: str) -> None:
        self.exit_codes: dict[int, int] = {}
        self.lost_code: int | None = None
        self._name = host
        self._environ = forwarded_environ(os.environ, job.exports) | {KEY: secret(os.environ)}
        # Unlike other queues, this one is safe in a signal handler. None closes the connection.
        self._lines = queue.SimpleQueue[str | None]()
        self._lines.put(export_line(self._environ))
        self.ssh = subprocess.Popen(
            agent_command(job, host),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
            preexec_fn=kill_with_parent,
        )
        threading.Thread(target=self._write, args=(self.ssh.stdin,), daemon=True).start()
        threading.Thread(target=self._read, args=(self.ssh.stdout,), daemon=True).start()

    def start(self, rank: int, argv: Sequence[str], variables: Mapping[str, str]) -> "RemoteRank":
        """Starts a rank as soon as the login has finished, without waiting for that."""
        self.request(rank=rank, argv=argv, environ={**self._environ, **variables})
        return RemoteRank(self, rank)

    def request(self, **fields: object) -> None:
        """Queues a request for the agent."""
        self._lines.put(json.dumps(fields) + "\n")

    def close(self) -> None:
        """Asks the agent to end its ranks and exit."""
        self._lines.put(None)

    def _write(self, stream: IO[bytes]) -> None:
        # If ssh has exited, `_read` notices it.
        with contextlib.suppress(OSError), stream:
            while line := self._lines.get():
                stream.write(os.fsencode(line))
                stream.flush()

    def _read(self, stream: IO[bytes]) -> None:
        pending = b""
        with stream:
            while data := os.read(stream.fileno(), 65_536):
                output, exit_codes, pending = split_output(pending + data)
                write_all(1, output)
                self.exit_codes.update(exit_codes)
        self.close()
        code = self.ssh.wait()
        # Unlike the errors of ssh, those of Python and of the shell do not name the host.
        if code in _AGENT_FAILED:
            message = (
                f"Ranks cannot be started on {self._name}: check that it has {sys.executable} "
                "with the same version of tfdist.\n"
            )
            write_all(2, os.fsencode(message))
        self.lost_code = code or _CONNECTION_LOST


class RemoteRank:
    """A rank on another host, with the methods of `Popen` that the launcher needs."""

    def __init__(self, host: RemoteHost, rank: int) -> None:
        self._host = host
        self._rank = rank

    def poll(self) -> int | None:
        """Returns the exit code, or None while the rank runs."""
        return self._host.exit_codes.get(self._rank, self._host.lost_code)

    def send_signal(self, number: int) -> None:
        """Signals the rank. After SIGKILL it counts as dead, since its host may never answer."""
        if self.poll() is not None:
            return
        self._host.request(rank=self._rank, signal=signal.Signals(number).name)
        if number == signal.SIGKILL:
            self._host.exit_codes.setdefault(self._rank, -number)

    def terminate(self) -> None:
        """Sends SIGTERM."""
        self.send_signal(signal.SIGTERM)


def split_output(data: bytes) -> tuple[bytes, dict[int, int], bytes]:
    """Splits an agent's stdout into output, exit codes by rank, and an incomplete last record."""
    output = b""
    exit_codes: dict[int, int] = {}
    while EXIT_MARKER in data:
        start = data.index(EXIT_MARKER)
        output += data[:start]
        data = data[start:]
        if len(data) < EXIT_RECORD.size:
            return output, exit_codes, data
        _, rank, code = EXIT_RECORD.unpack_from(data)
        exit_codes[rank] = code
        data = data[EXIT_RECORD.size :]

    start = data.rfind(EXIT_MARKER[:1])
    if start >= 0 and EXIT_MARKER.startswith(data[start:]):
        return output + data[:start], exit_codes, data[start:]
    return output + data, exit_codes, b""

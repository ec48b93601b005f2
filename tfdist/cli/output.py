"""Filters a job's output: rank 0's lines, and one report for each distinct failure.

A failing rank reports through the launcher's output, the only channel between hosts; each of its
lines starts with a marker.
"""

import re
import signal
from collections.abc import Mapping, Sequence

MAX_LINES = 60  # the last ones of a failing rank
_MARKER = "\x02"
_REPORT_LINE = re.compile(f"{_MARKER}(\\d+):([^{_MARKER}\n]*)\n?")
_EXCEPTION_LINE = re.compile(rf"{_MARKER}raised (\d+) ([^{_MARKER}\n]*)")
_STARTED = re.compile(rf"{_MARKER}started (\d+) ([1-9]\d*) (\S+) (\w\S*)")
_EXITED = re.compile(rf"{_MARKER}exited (\d+) (\d+)")
_OUTCOME = re.compile(rf"{_MARKER}outcome \d+ (\w+)")
_PREFIX = re.compile(r"\[(?:\d+,)?\d+\]<(?:stdout|stderr)>:")  # horovodrun's
_ERROR = re.compile(r"[\w.]*(Error|Exception|Interrupt|Exit)\b")
# The launchers' own failure messages, which ours replace: mpirun prints a box between two rules,
# horovodrun a traceback.
_RULE = "-" * 60
_MPI_FAILED = re.compile(r"(prterun|mpirun) (detected|noticed) that|Primary job +terminated")
_HOROVOD_FAILED = re.compile(
    r"Traceback \(most recent call last\):|Process \d+ exit with|Terminating remaining workers"
)
_OWN_RANK = re.compile(r"RANK=\d+")  # errors that differ only in this number are the same
_SHOWN_CHARS = 100_000
# Most real-time signals have no name.
_SIGNALS = {member.value: member.name for member in signal.Signals}


def encode_failure(rank: int, host: str, code: int, tail: Sequence[str]) -> bytes:
    """Encodes a rank's failure report: its host and exit status, then its last lines of output."""
    if code < 0:
        signal_name = _SIGNALS.get(-code, f"signal {-code}")
        lines = [f"{host} was killed by {signal_name}"]
    else:
        lines = [f"{host} ended with code {code}"]
    if tail:
        lines += "\n".join(tail).rstrip().split("\n")
    report = "".join(f"{_MARKER}{rank}:{line}\n" for line in lines[: MAX_LINES + 1])
    return report.encode(errors="replace")


def encode_exception(rank: int, host: str, tail: Sequence[str]) -> bytes:
    """Encodes the report of a rank that is still exiting; its failure report replaces this one."""
    lines = [f"{host} raised an exception", *tail]
    report = "".join(f"{_MARKER}raised {rank} {line}\n" for line in lines)
    return report.encode(errors="replace")


def encode_event(rank: int, event: str, *values: object) -> bytes:
    """Encodes an event of a rank for `tfdist run`.

    "started" carries the wrapper's process id, host name and ssh address, "exited" the exit code,
    and "outcome" an `Outcome`.
    """
    return f"{_MARKER}{event} {rank} {' '.join(map(str, values))}\n".encode()


class Output:
    """A filter that splits a launcher's stream into text, failure reports and launcher messages."""

    def __init__(self, launcher: str, *, keeps_prefixes: bool = False) -> None:
        self._keeps_prefixes = keeps_prefixes
        self.started: dict[int, tuple[int, str, str]] = {}  # the values of `encode_event`, by rank
        self.exited: dict[int, int] = {}
        self.outcomes: set[str] = set()
        self._has_prefixes = launcher == "horovodrun"  # each line begins with its rank
        self._partial = ""
        self._begins_line = True
        self._rule = ""
        self._in_launcher_message = False
        self.failures: dict[int, list[str]] = {}  # the reports, by rank
        self.exceptions: dict[int, list[str]] = {}  # those of `encode_exception`
        self.launcher_lines: list[str] = []  # the launcher's own failure messages
        self.shown = ""  # the tail of the text shown so far

    def take(self, text: str) -> str:
        """Consumes a chunk and returns the text to show now, including an incomplete line."""
        *lines, self._partial = (self._partial + text).split("\n")
        visible = "".join(self._filter(line + "\n") for line in lines)
        if self._partial and not self._may_be_special(self._partial):
            visible = visible + self._partial
            self._partial = ""
            self._begins_line = False
        self.shown = (self.shown + visible)[-_SHOWN_CHARS:]
        return visible

    def end(self) -> str:
        """Returns the text that is still held back at the end of the stream."""
        partial = self._partial
        self._partial = ""
        text = self._filter(partial) if partial else ""
        return text + self._rule

    def _may_be_special(self, part: str) -> bool:
        at_begin = self._begins_line and (self._has_prefixes or bool(self._rule) or part[0] == "-")
        return _MARKER in part or self._in_launcher_message or at_begin

    def _filter(self, line: str) -> str:
        begins = self._begins_line
        self._begins_line = True
        for rank, text in _REPORT_LINE.findall(line):
            self.failures.setdefault(int(rank), []).append(text)
        for rank, text in _EXCEPTION_LINE.findall(line):
            self.exceptions.setdefault(int(rank), []).append(text)
        self.started |= {
            int(rank): (int(pid), host, address)
            for rank, pid, host, address in _STARTED.findall(line)
        }
        self.exited |= {int(rank): int(code) for rank, code in _EXITED.findall(line)}
        self.outcomes.update(_OUTCOME.findall(line))
        line, marker, _ = line.partition(_MARKER)
        if not begins or (marker and not line):
            return line
        if self._has_prefixes:
            return self._filter_horovod(line)
        return self._filter_mpi(line)

    def _filter_horovod(self, line: str) -> str:
        prefix = _PREFIX.match(line)
        if prefix:
            self._in_launcher_message = False
            text = line[prefix.end() :]
            return line if self._keeps_prefixes and text else text
        if self._in_launcher_message or _HOROVOD_FAILED.match(line):
            self._in_launcher_message = True
            self.launcher_lines.append(line)
            return ""
        return line

    def _filter_mpi(self, line: str) -> str:
        """Holds a rule back until the next line shows whether it is mpirun's or the script's."""
        is_rule = line.startswith(_RULE)
        if self._in_launcher_message:
            self.launcher_lines.append(line)
            self._in_launcher_message = not is_rule
            return ""
        rule = self._rule
        self._rule = ""
        if rule and _MPI_FAILED.match(line):
            self._in_launcher_message = True
            self.launcher_lines += [rule, line]
            return ""
        if is_rule:
            self._rule = line
            return rule
        return rule + line


def summarize(failures: Mapping[int, Sequence[str]], shown: str) -> str:
    """Lists the failed ranks, each with its last lines unless its error was already shown."""
    lines = {_OWN_RANK.sub("RANK=", line) for line in shown.split("\n")}
    reported = {line for line in lines if _ERROR.match(line)}
    text = ""
    for rank, (ending, *tail) in sorted(failures.items()):
        last = [line for line in reversed(tail) if line.strip()] or [""]
        # The line that names the error, or the last.
        reason = _OWN_RANK.sub("RANK=", next(filter(_ERROR.match, last), last[0]))
        text += f"Rank {rank} on {ending}"
        if reason in reported:
            text += ", for the same reason.\n"
        elif not reason or reason in lines:
            text += ".\n"
        else:
            text += ". Its last output:\n" + "".join(f"    {line}\n" for line in tail)
            reported.add(reason)
    return text

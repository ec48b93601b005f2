"""Filters a job's output: rank 0's lines, and one report for each distinct failure.

The output also carries the ranks' events, which `tfdist.cluster.events` defines.
"""

import dataclasses
import re
import signal
from collections.abc import Mapping

from tfdist.cluster.events import Event, Kind, MARKER, split_events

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


@dataclasses.dataclass
class Report:
    """How a rank has ended, and its last lines of output."""

    host: str
    code: int | None  # negative for a signal; None for a rank that has raised and is still exiting
    tail: list[str] = dataclasses.field(default_factory=list)

    @property
    def ending(self) -> str:
        """The host, and what has happened there."""
        if self.code is None:
            return f"{self.host} raised an exception"
        if self.code < 0:
            signal_name = _SIGNALS.get(-self.code, f"signal {-self.code}")
            return f"{self.host} was killed by {signal_name}"
        return f"{self.host} ended with code {self.code}"


class Output:
    """A filter that splits a launcher's stream into text, failure reports and launcher messages."""

    def __init__(self, launcher: str, *, keeps_prefixes: bool = False) -> None:
        self._keeps_prefixes = keeps_prefixes
        self.started: dict[int, Event] = {}  # by rank
        self.exited: dict[int, int] = {}
        self.outcomes: set[str] = set()
        self.left: dict[int, Event] = {}  # the ranks that have exited from an elastic job
        self._has_prefixes = launcher == "horovodrun"  # each line begins with its rank
        self._partial = ""
        self._begins_line = True
        self._rule = ""
        self._in_launcher_message = False
        self.failures: dict[int, Report] = {}
        self.exceptions: dict[int, Report] = {}  # a failure's report replaces these
        self._latest: dict[int, Report] = {}  # the report to which a rank's next lines belong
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

    def have_members_left(self) -> bool:
        """Returns whether all ranks of an elastic job's latest agreement have exited."""
        left = self.left.copy()  # another thread adds to it
        latest = max(left.values(), key=lambda event: event.epoch, default=None)
        if latest is None or not latest.members:
            return False
        members = int(latest.members, 16)
        return all(rank in left for rank in range(members.bit_length()) if members >> rank & 1)

    def _may_be_special(self, part: str) -> bool:
        at_begin = self._begins_line and (self._has_prefixes or bool(self._rule) or part[0] == "-")
        return MARKER in part or self._in_launcher_message or at_begin

    def _filter(self, line: str) -> str:
        begins = self._begins_line
        self._begins_line = True
        has_marker = MARKER in line
        line, events = split_events(line)
        for event in events:
            self._record(event)
        if not begins or (has_marker and not line):
            return line
        if self._has_prefixes:
            return self._filter_horovod(line)
        return self._filter_mpi(line)

    def _record(self, event: Event) -> None:
        match event.kind:
            # These values become arguments of `kill` and `ssh`.
            case Kind.STARTED if event.pid > 0 and re.fullmatch(r"\w\S*", event.address):
                self.started[event.rank] = event
            case Kind.RAISED:
                self._begin_report(self.exceptions, event.rank, Report(event.host, None))
            case Kind.FAILED:
                self._begin_report(self.failures, event.rank, Report(event.host, event.code))
            case Kind.OUTPUT if event.rank in self._latest:
                self._latest[event.rank].tail.append(event.text)
            case Kind.OUTCOME:
                self.outcomes.add(event.outcome)
            case Kind.LEFT if re.fullmatch(r"[0-9a-f]*", event.members):
                self.left[event.rank] = event
            case Kind.EXITED:
                self.exited[event.rank] = event.code

    def _begin_report(self, reports: dict[int, Report], rank: int, report: Report) -> None:
        if rank in reports:  # a later process with the same rank continues the first one's report
            reports[rank].tail.append(report.ending)
        self._latest[rank] = reports.setdefault(rank, report)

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
        """Returns the text to show for a line, leaving out mpirun's own failure messages.

        Those begin with a line of dashes, so such a line is held back until the next line shows
        whether mpirun or the script has printed it.
        """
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


def summarize(failures: Mapping[int, Report], shown: str) -> str:
    """Lists the failed ranks, each with its last lines unless its error was already shown."""
    lines = {_OWN_RANK.sub("RANK=", line) for line in shown.split("\n")}
    reported = {line for line in lines if _ERROR.match(line)}
    text = ""
    for rank, report in sorted(failures.items()):
        last = [line for line in reversed(report.tail) if line.strip()] or [""]
        # The line that names the error, or the last.
        reason = _OWN_RANK.sub("RANK=", next(filter(_ERROR.match, last), last[0]))
        text += f"Rank {rank} on {report.ending}"
        if reason in reported:
            text += ", for the same reason.\n"
        elif not reason or reason in lines:
            text += ".\n"
        else:
            text += ". Its last output:\n" + "".join(f"    {line}\n" for line in report.tail)
            reported.add(reason)
    return text

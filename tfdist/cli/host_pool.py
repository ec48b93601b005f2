"""The hosts on which an elastic job may start more workers."""

import dataclasses
import logging
import subprocess
from collections import Counter
from collections.abc import Iterable, Mapping

from tfdist.cli.hosts import run_discovery_script, split_host, split_user
from tfdist.errors import InvalidArgumentError

_log = logging.getLogger(__name__)

COOLDOWN_S = 10.0
"""The cooldown of a host after a worker has failed on it; it doubles with each failure."""
_TIMEOUT_S = 10.0


@dataclasses.dataclass
class HostPool:
    """The slots, failure counts and cooldowns of the hosts."""

    slots: dict[str, int]
    failures: Counter[str] = dataclasses.field(default_factory=Counter)
    cooldown_until_s: dict[str, float] = dataclasses.field(default_factory=dict)

    def note_failure(self, host: str, now_s: float) -> None:
        """Starts a host's cooldown. Workers that fail together count as one failure."""
        if self.cooldown_until_s.get(host, now_s) > now_s:
            return
        self.cooldown_until_s[host] = now_s + COOLDOWN_S * 2 ** self.failures[host]
        self.failures[host] += 1

    def next(self, running: Iterable[str], now_s: float) -> str | None:
        """Returns the available host with the most free slots, or None.

        `running` lists the host of each running worker.
        """
        used = Counter(running)
        free = {
            host: slots - used[host]
            for host, slots in self.slots.items()
            if self.cooldown_until_s.get(host, now_s) <= now_s
        }
        available = [host for host in free if free[host] > 0]
        return max(available, key=lambda host: free[host], default=None)


def discover(
    script: str,
    previous: Mapping[str, int],
    initial: Mapping[str, int] | None = None,
    *,
    is_running: bool = True,
) -> dict[str, int]:
    """Runs a host discovery script, as horovodrun does; returns the previous hosts if it fails.

    The MPI operator's script prints no slots. Each host then keeps its slot count from `initial`,
    and a new host gets the smallest of those counts. Malformed output raises an error, unless the
    job `is_running` already.
    """
    initial = initial or {}
    try:
        hosts = dict(map(split_host, run_discovery_script(script, _TIMEOUT_S)))
        default = 1 if any(hosts.values()) else min(initial.values(), default=1)
        # A host that is listed without a user keeps the one that it had.
        spelling = {split_user(name)[1].lower(): name for name in (*previous, *initial)}
        spelling |= {name.lower(): name for name in (*previous, *initial)}
        hosts = {spelling.get(name.lower(), name): slots for name, slots in hosts.items()}
        return {name: slots or initial.get(name, default) for name, slots in hosts.items()}
    except (OSError, subprocess.SubprocessError, ValueError) as error:
        if isinstance(error, InvalidArgumentError) and not is_running:
            raise
        _log.warning(
            "The host discovery script %s failed, so the job keeps its hosts: %s", script, error
        )
        return dict(previous)


def first_hosts(
    script: str, processes: int, min_processes: int, max_processes: int
) -> tuple[tuple[str, ...], int]:
    """Discovers a job's initial hosts and worker count; more workers join when slots appear."""
    slots = discover(script, {}, is_running=False)
    total = sum(slots.values())
    count = min(processes or max_processes, total) if total >= min_processes else processes
    return tuple(f"{name}:{size}" for name, size in slots.items()), count

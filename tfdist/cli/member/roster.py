"""The replicated state machine that records which workers train."""

from collections.abc import Callable, Iterable


class Roster:
    """The workers of a job.

    Changes are deterministic, and their method names are stored in the Raft journal.

    ```
    members offer workers        until all have, or enough of them
    a run starts                 with these, in order; workers offered later join it
    no worker is left            members offer workers for the next run
    ```

    Attributes:
        run: The number of this run, from 1.
        offered: The address of each member's worker, while they wait for the run to start.
        addresses: All current and former workers of the run, in order of arrival; empty before it
            starts.
        founders: How many of those workers started the run together.
        ended: The last run that has finished.
    """

    def __init__(self) -> None:
        self.run = 1
        self.ended = 0
        self._clear()

    def _clear(self) -> None:
        self.offered = dict[str, str]()
        self.addresses = list[str]()
        self.founders = 0
        self._owners = dict[str, str]()

    def offer(self, member: str, address: str) -> None:
        """Offers a member's worker, replacing its previous one."""
        if self.ended == self.run:
            self.renew(self.run)
        self.leave(member)
        if self.founders:
            self.addresses.append(address)
        else:
            self.offered[member] = address

    def begin(self, run: int, members: Iterable[str]) -> None:
        """Starts a run with the workers of these members; idempotent."""
        if run == self.run and not self.founders:
            self._owners = {
                self.offered[member]: member for member in members if member in self.offered
            }
            self.addresses = list(self._owners)
            self.offered = {}
            self.founders = len(self.addresses)

    def join(self, member: str, address: str) -> None:
        """Records that a worker offered after the start has joined."""
        if address in self.addresses:
            self._owners[address] = member

    def leave(self, member: str) -> None:
        """Records that a member's worker has exited."""
        self._owners = {
            address: owner for address, owner in self._owners.items() if owner != member
        }

    def end(self, run: int) -> None:
        """Records that a run has finished, so no further one is needed."""
        self.ended = max(self.ended, run)

    def renew(self, run: int) -> None:
        """Abandons a run that has no workers left, and opens the next; idempotent."""
        if run == self.run:
            self.run += 1
            self._clear()

    def index_of(self, address: str) -> int | None:
        """Returns a worker's task index in this run, or None."""
        return self.addresses.index(address) if address in self.addresses else None

    def is_over(self, is_reachable: Callable[[str], bool]) -> bool:
        """Returns whether every worker of a started run has exited or become unreachable."""
        return self.founders > 0 and not any(map(is_reachable, self._owners.values()))

"""The only process set: that of all ranks."""

from tfdist.horovod.job import current_job
from tfdist.horovod.refusals import refuse


class GlobalProcessSet:
    """All ranks of the job."""

    process_set_id = 0
    mpi_comm: object = None
    """The communicator that `init` was given, if any."""

    @property
    def ranks(self) -> list[int]:
        """The ranks of the job."""
        return list(range(self.size()))

    def size(self) -> int:
        """Returns the number of processes."""
        return current_job().size

    def rank(self) -> int:
        """Returns this process's rank."""
        return current_job().rank

    def included(self) -> bool:
        """Returns True."""
        return True

    def __repr__(self) -> str:
        return "global_process_set"


global_process_set = GlobalProcessSet()
"""The default of each `process_set` argument, and its only allowed value."""


def check_process_set(process_set: object) -> None:
    """Refuses a collective of only some ranks."""
    if not isinstance(process_set, GlobalProcessSet):
        refuse("process_set")

"""Records how far each rank of an elastic job has come, such as "training" or "saved".

`tfdist run` needs these outcomes to tell whether the job has succeeded. The ranks' exit codes are
not enough, since an elastic job survives ranks that fail.
"""

import contextlib
import os
import pathlib
from collections.abc import Collection, Iterable
from typing import Literal

from tfdist.cluster.launch import FAILED_AFTER, SAVES, TOO_FEW

MEMBERS_SUFFIX = ".members"  # of the file beside that of the outcome
Outcome = Literal["training", "interrupted", "trained", "saving", "saved"]
"""After `fit`, the chief is "saving" until its script ends, and the others have "trained".
"interrupted" is for the whole job.
"""


def record_outcome(outcome: Outcome, *, only_after: Outcome | None = None) -> None:
    """Writes the outcome to a file that `tfdist run` reads after this process has exited."""
    if os.environ.get(SAVES):
        with contextlib.suppress(OSError):  # a script in a container may not see that folder
            file = pathlib.Path(os.environ[SAVES])
            if only_after is None or file.read_text() == only_after:
                file.write_text(outcome)


def record_members(epoch: int, ranks: Iterable[int]) -> None:
    """Writes to a file which ranks continue, after the ranks have agreed on the job's members.

    `tfdist run` then waits only for those ranks. The file holds the `epoch` and `members` fields of
    an `events.Event`.
    """
    if os.environ.get(SAVES):
        with contextlib.suppress(OSError):
            file = pathlib.Path(os.environ[SAVES] + MEMBERS_SUFFIX)
            file.write_text(f"{epoch} {sum(1 << rank for rank in ranks):x}")


def exit_code(outcomes: Collection[str]) -> int:
    """Returns the job's exit code, given the outcomes that its ranks have reported.

    If the chief is lost together with its host, the chief's outcome is missing.

    Example:
        >>> exit_code({"training", "trained", "saved"})
        0
        >>> exit_code({"trained"}), exit_code({"interrupted"})
        (70, 75)
    """
    if "interrupted" in outcomes and "saved" not in outcomes:
        return TOO_FEW
    if "saving" in outcomes or ("trained" in outcomes and "saved" not in outcomes):
        return FAILED_AFTER
    return 0

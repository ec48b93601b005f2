"""The cost of failures for a job that restarts from its last checkpoint, or is elastic."""

import math
from typing import NamedTuple


class Failures(NamedTuple):
    """A model in which ranks fail independently and at random.

    In the formulas below, M = mtbf_s / ranks is the job's mean time between failures, C is
    `write_s`, R is `restart_s`, and tau is the time between checkpoints.
    """

    ranks: int
    mtbf_s: float  # the mean time between two failures of one rank
    write_s: float  # how long training pauses for a checkpoint
    restart_s: float  # from a failure until training resumes from the checkpoint

    @property
    def job_mtbf_s(self) -> float:
        """The mean time between two failures of the job."""
        return self.mtbf_s / self.ranks

    @property
    def interval_s(self) -> float:
        """The optimal checkpoint interval.

        ```
        tau = sqrt(2 C M) (1 + sqrt(C / 2M) / 3 + (C / 2M) / 9) - C,  or M where C >= 2M
        ```

        Daly, "A higher order estimate of the optimum checkpoint interval for restart dumps" (2006).

        Example:
            >>> round(Failures(ranks=100, mtbf_s=3.6e6, write_s=30, restart_s=300).interval_s)
            1450
        """
        mean_s = self.job_mtbf_s
        write_s = self.write_s
        if write_s >= 2 * mean_s:
            return mean_s
        ratio = write_s / (2 * mean_s)
        return math.sqrt(2 * write_s * mean_s) * (1 + math.sqrt(ratio) / 3 + ratio / 9) - write_s

    def slowdown(self, interval_s: float) -> float:
        """Returns the training time relative to a run without failures and checkpoints.

        The result is infinite if training would practically never end.

        ```
        M exp(R / M) (exp((tau + C) / M) - 1) / tau
        ```

        Daly (2006), with tau = `interval_s`: failures during a restart, or while a checkpoint is
        written, are counted.
        """
        mean_s = self.job_mtbf_s
        try:
            return (
                mean_s
                * math.exp(self.restart_s / mean_s)
                * math.expm1((interval_s + self.write_s) / mean_s)
                / interval_s
            )
        except OverflowError:
            return math.inf

    def slowdown_in_place(self, pause_s: float) -> float:
        """Returns the slowdown of an elastic job, which runs on until a lost rank is replaced.

        All ranks pause until the step is retried, and one rank is missing for the restart time R.

        ```
        exp((pause + R / ranks) / M)
        ```
        """
        try:
            return math.exp((pause_s + self.restart_s / self.ranks) / self.job_mtbf_s)
        except OverflowError:
            return math.inf

"""A stopwatch that counts each moment toward exactly one `Part`, such as a step or a callback."""

import operator
from collections.abc import Callable

from tfdist.callbacks._parts.report.accounting import Part, Reading


class Stopwatch:
    """Times a sequence of phases, which other parts, such as callbacks, interrupt.

    Args:
        read: Returns running totals.
        phase: The first phase.
        start: The totals when that phase began.

    Example:
        >>> ticks = map(Reading, [1.0, 3.0, 7.0])
        >>> stopwatch = Stopwatch(lambda: next(ticks), Part("step"), Reading(0.0))
        >>> stopwatch.enter(Part("callback"))
        >>> stopwatch.leave()
        >>> {part.kind: reading.elapsed_s for part, reading in stopwatch.lap().items()}
        {'callback': 2.0, 'step': 5.0}
    """

    def __init__(self, read: Callable[[], Reading], phase: Part, start: Reading) -> None:
        self._read = read
        self._stack = [phase]
        self._last = start
        self._totals: dict[Part, Reading] = {}
        self._of_phase = Reading(0.0)  # kept apart until `switch` says which part gets it

    @property
    def phase(self) -> Part:
        """The current phase, which is a `Part` such as a step.

        Elapsed time is added to this phase, except between `enter` and `leave`.
        """
        return self._stack[0]

    def switch(self, phase: Part, *, ended_as: Part | None = None) -> None:
        """Begins another phase; an interruption continues.

        Args:
            phase: The new phase.
            ended_as: The part that gets the time of the old phase, if not that phase itself.
        """
        self._record()
        self._add(ended_as or self.phase, self._of_phase)
        self._of_phase = Reading(0.0)
        self._stack[0] = phase

    def enter(self, part: Part) -> None:
        """Interrupts the current part until `leave`."""
        self._record()
        self._stack.append(part)

    def leave(self) -> None:
        """Ends the latest interruption."""
        self._record()
        self._stack.pop()

    def lap(self) -> dict[Part, Reading]:
        """Returns what each part has taken since the previous lap."""
        self.switch(self.phase)
        totals, self._totals = self._totals, {}
        return totals

    def _record(self) -> None:
        now = self._read()
        passed = Reading(*map(operator.sub, now, self._last))
        self._last = now
        if len(self._stack) == 1:
            self._of_phase = _sum(self._of_phase, passed)
        else:
            self._add(self._stack[-1], passed)

    def _add(self, part: Part, passed: Reading) -> None:
        self._totals[part] = _sum(self._totals[part], passed) if part in self._totals else passed


def _sum(first: Reading, second: Reading) -> Reading:
    return Reading(*map(operator.add, first, second))

"""A stopwatch that gives each moment to exactly one part."""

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
        {'step': 5.0, 'callback': 2.0}
    """

    def __init__(self, read: Callable[[], Reading], phase: Part, start: Reading) -> None:
        self._read = read
        self._stack = [phase]
        self._last = start
        self._totals: dict[Part, list[float]] = {}

    @property
    def phase(self) -> Part:
        """The part that has the time while nothing interrupts it."""
        return self._stack[0]

    def switch(self, phase: Part) -> None:
        """Begins another phase; an interruption continues."""
        self._record()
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
        self._record()
        totals, self._totals = self._totals, {}
        return {part: Reading(*total) for part, total in totals.items()}

    def _record(self) -> None:
        now = self._read()
        part = self._stack[-1]
        total = self._totals.get(part) or [0.0] * len(now)
        self._totals[part] = [
            so_far + after - before
            for so_far, after, before in zip(total, now, self._last, strict=True)
        ]
        self._last = now

"""What a report has recorded so far, over all resumes, and its form in a checkpoint."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import cast, TypeAlias, TypedDict

from tfdist.callbacks._parts.report.accounting import add_up, EpochTime, Part, Seconds

_StoredSeconds: TypeAlias = list[tuple[str, str, float]]


class _StoredEpoch(TypedDict):
    epoch: int
    samples: float
    seconds: _StoredSeconds
    events: list[str]
    slow_rank: int | None


@dataclasses.dataclass
class History:
    """The epochs so far.

    Attributes:
        rows: The values of each epoch, by column.
        epochs: Where the time of each epoch went.
        endings: The time after the last epoch of each `fit`.
    """

    rows: list[dict[str, float]] = dataclasses.field(default_factory=list)
    epochs: list[EpochTime] = dataclasses.field(default_factory=list)
    endings: Seconds = dataclasses.field(default_factory=dict)

    def total(self) -> dict[Part, float]:
        """Returns the time of each part in the whole run."""
        return add_up([*(epoch.seconds for epoch in self.epochs), self.endings])

    def to_state(self) -> dict[str, object]:
        """Returns the history as lists and dictionaries, for a checkpoint."""
        epochs = [
            {**epoch._asdict(), "seconds": _stored(epoch.seconds), "events": list(epoch.events)}
            for epoch in self.epochs
        ]
        return {"rows": self.rows, "epochs": epochs, "endings": _stored(self.endings)}

    @classmethod
    def from_state(cls, state: Mapping[str, object]) -> History:
        """Restores the result of `to_state`; releases up to 1.4.0 saved only the rows."""
        epochs = [
            EpochTime(
                stored["epoch"],
                stored["samples"],
                _restored(stored["seconds"]),
                tuple(stored["events"]),
                stored["slow_rank"],
            )
            for stored in cast(list[_StoredEpoch], state.get("epochs", []))
        ]
        endings = _restored(cast(_StoredSeconds, state.get("endings", [])))
        return cls(list(cast(list[dict[str, float]], state["rows"])), epochs, endings)


def _stored(seconds: Seconds) -> list[list[str | float]]:
    return [[*part, spent_s] for part, spent_s in seconds.items()]


def _restored(stored: _StoredSeconds) -> Seconds:
    return {Part(kind, name): spent_s for kind, name, spent_s in stored}

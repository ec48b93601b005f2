"""What of a dataset's chain of transformations each rank does for its own rows only, and the same in words."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any, Literal

BATCHES = ("batch", "padded_batch", "ragged_batch", "rampable")
# They choose elements, or their order, and do not look into them. `unbatch` is one only where it undoes `batch`.
ORDER = ("shuffle", "take", "skip", "repeat", "shard", "prefetch", "options", "assert_cardinality", "unbatch")
# What stands in a reason, and what to write instead.
_INSTEAD = {
    "changes a state": "put the layer into the model, or draw by tfdist.data.augment",
    "random numbers": "draw them by tfdist.data.augment, or put the layer into the model",
    "whole batches": "map rows, before `batch`, or put the layer into the model",
    "longest": "map rows, before it, or give padded_shapes that are known",
    "filter": "filter before the rows are mapped",
    "flat_map": "map after it",
    "interleave": "map after it",
    "to a file": "cache in memory",
}
_SMALL_BYTES = 1024
_TIMES_LARGER = 4

# On every rank, as it was written; the same, but before what `map` does below it; or on each rank for its own rows only.
Place = Literal["all rows", "all rows, unmapped", "own rows"]


@dataclasses.dataclass(frozen=True, eq=False)
class Link:
    """A transformation of a dataset."""

    kind: str  # such as "map"
    inputs: tuple[Link, ...] = ()  # what it transforms
    why_whole: Callable[[], str] = lambda: ""  # why it needs all rows, or all of a batch; called once, and only if it matters
    row_bytes: int | None = 0  # what an element has in memory; None if elements differ in shape, so that they cannot be batched
    dataset: Any = None  # that it makes


@dataclasses.dataclass(frozen=True, eq=False)
class Share:
    """Where a transformation is done."""

    link: Link
    place: Place
    inputs: tuple[Share, ...] = ()  # the same for what it transforms; empty below what ended the search
    reason: str = ""  # why it is done for all rows, if something in it kept others from being shared

    def walk(self) -> Iterator[Share]:
        """This one and all below it."""
        yield self
        for share in self.inputs:
            yield from share.walk()

    def read_by_all(self) -> Iterator[Share]:
        """The last transformations that are done for all rows, as they were written."""
        if self.place == "all rows":
            yield self
        else:
            for share in self.inputs:
                yield from share.read_by_all()

    @property
    def reasons(self) -> list[str]:
        """What needs all rows, the last first."""
        return [share.reason for share in self.walk() if share.reason]

    @property
    def is_shared(self) -> bool:
        """Whether some function is called for a rank's own rows only."""
        return any(share.link.kind == "map" and share.place == "own rows" for share in self.walk())

    @property
    def is_mapped_by_all(self) -> bool:
        """Whether some function is called for all rows."""
        return any(link.kind == "map" for share in self.read_by_all() for link in _below(share.link))


def _below(link: Link) -> Iterator[Link]:
    yield link
    for each in link.inputs:
        yield from _below(each)


def plan_sharing(dataset: Link) -> Share:
    """Looks for what can be done after the ranks have chosen their rows, from the end of a chain to its beginning.

    ```
    from_tensor_slices -> shuffle -> map(decode) -> batch -> prefetch          as it was written
    from_tensor_slices -> shuffle -> batch                                     on every rank, for all rows
                                     keep own rows -> map(decode) -> batch     on each rank, for its own
    ```

    A map and what changes the order change places, since mapping the rows that were chosen gives the same as choosing among mapped
    ones. It ends at the first transformation that may not be done for some of the rows. If no
    function can be shared, all is done for all rows.
    """
    share = _of_batches(dataset)
    return share if share.is_shared else _for_all(share)


def _for_all(share: Share) -> Share:
    return Share(share.link, "all rows", tuple(map(_for_all, share.inputs)), share.reason)


def _of_batches(link: Link, *, is_end: bool = True) -> Share:
    """Where what gives batches is done; `is_end`: whether nothing looks into them afterwards, so that they can be made longer."""
    if link.kind in BATCHES:
        reason = "" if is_end and link.kind == "padded_batch" else link.why_whole()
        rows = _of_rows(link.inputs[0])
        if reason or not rows.is_shared:
            return Share(link, "all rows", (_for_all(rows),), reason)
        return Share(link, "own rows", (rows,))
    reason = _why_whole(link)
    if reason or not link.inputs:
        return Share(link, "all rows", reason=reason)
    is_end = is_end and link.kind in ORDER
    return Share(link, "own rows", tuple(_of_batches(each, is_end=is_end) for each in link.inputs))


def _of_rows(link: Link) -> Share:
    reason = _why_whole(link)
    if reason:
        return Share(link, "all rows", reason=reason)
    inputs = tuple(map(_of_rows, link.inputs))
    if link.kind == "map":
        reason = _why_not_later(link, inputs)
        return Share(link, "all rows", reason=reason) if reason else Share(link, "own rows", inputs)
    if not any(share.is_shared for share in inputs):
        return Share(link, "all rows", inputs)
    return Share(link, "own rows" if link.kind == "cache" else "all rows, unmapped", inputs)


def _why_whole(link: Link) -> str:
    if link.kind not in (*ORDER, "map", "cache", "zip"):
        return f"{link.kind} needs all rows" if link.inputs else ""
    return link.why_whole()


def _why_not_later(link: Link, inputs: tuple[Share, ...]) -> str:
    """Why a function cannot be called after the rows were batched, and chosen."""
    sizes = [share.link.row_bytes for each in inputs for share in each.read_by_all()]
    if None in sizes:
        return "its input's rows differ in shape"
    small = max(_SMALL_BYTES, _TIMES_LARGER * (link.row_bytes or 0))
    return "" if link.row_bytes is None or sum(size or 0 for size in sizes) <= small else "its input is larger than what it returns"


def explain_sharing(share: Share, size: int) -> str:
    """A line for each transformation, the last first, with the rows that one of `size` ranks does it for."""
    rows = {"all rows": "all", "all rows, unmapped": "all, before they are mapped", "own rows": f"its own, 1 of {size}"}
    lines = [("", "rows of a rank"), *((kind, rows[place] + why) for kind, place, why in _lines(share))]
    width = max(len(kind) for kind, _ in lines)
    return "\n".join(f"{kind:<{width}}  {words}" for kind, words in lines)


def _lines(share: Share) -> Iterator[tuple[str, str, str]]:
    yield share.link.kind, share.place, f", since {reason_in_words(share.reason)}" if share.reason else ""
    for each in share.inputs:
        yield from _lines(each)
    if not share.inputs:
        for link in share.link.inputs:
            yield from ((each.kind, "all rows", "") for each in _below(link))


def reason_in_words(reason: str) -> str:
    """Why all rows are needed, and what to write instead."""
    instead = next((words for part, words in _INSTEAD.items() if part in reason), "")
    return f"{reason}. Instead: {instead}" if instead else reason

"""Differences between nested settings, across ranks or across runs."""

from collections.abc import Iterator, Mapping, Sequence

MAX_LINES = 8
_ABSENT = object()


def differences(settings: Sequence[Mapping[str, object]]) -> list[str]:
    """Lists the settings that differ between ranks.

    After `MAX_LINES` settings, a last line says how many more differ.

    Example:
        >>> differences([{"fit": {"epochs": 2}}, {"fit": {"epochs": 3}}])
        ['fit.epochs: 2 on rank 0, 3 on rank 1']
    """
    return _shorten([f"{name}: {_by_rank(values)}" for name, values in _differing(settings)])


def changes(before: Mapping[str, object], now: Mapping[str, object]) -> list[str]:
    """Lists the settings that have changed since an earlier run, shortened like `differences`.

    Example:
        >>> changes({"fit": {"batch_size": 32}}, {"fit": {"batch_size": 64}})
        ['fit.batch_size was 32, is 64']
    """
    return _shorten(
        [
            f"{name} was {_round(old)}, is {_round(new)}"
            for name, (old, new) in _differing([before, now])
        ]
    )


def _differing(settings: Sequence[Mapping[str, object]]) -> Iterator[tuple[str, list[object]]]:
    flat = [dict(_flatten(setting)) for setting in settings]
    for name in dict.fromkeys(name for setting in flat for name in setting):
        values = [setting.get(name, _ABSENT) for setting in flat]
        if len(set(map(_name, values))) > 1:
            yield name, values


def _shorten(lines: list[str]) -> list[str]:
    if len(lines) <= MAX_LINES:
        return lines
    return [*lines[:MAX_LINES], f"and {len(lines) - MAX_LINES} more"]


def _flatten(value: object, name: str = "") -> Iterator[tuple[str, object]]:
    if isinstance(value, Mapping) and (value or not name):
        for key, inner in value.items():
            yield from _flatten(inner, f"{name}.{key}" if name else str(key))
    elif isinstance(value, list | tuple) and value:
        for index, inner in enumerate(value):
            yield from _flatten(inner, f"{name}[{index}]")
    else:
        yield name, value


def _by_rank(values: Sequence[object]) -> str:
    ranks: dict[str, list[str]] = {}
    for rank, value in enumerate(values):
        ranks.setdefault(_name(value), []).append(str(rank))

    parts = []
    for name, holders in ranks.items():
        noun = "ranks" if len(holders) > 1 else "rank"
        parts.append(f"{name} on {noun} {' and '.join(holders)}")
    return ", ".join(parts)


def _name(value: object) -> str:
    return "absent" if value is _ABSENT else repr(value)


def _round(value: object) -> str:
    """Formats a value, with floats rounded so that a float32 learning rate looks as written."""
    return f"{value:.6g}" if isinstance(value, float) else _name(value)

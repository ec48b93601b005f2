"""Parses the metadata of a checkpoint, and checks its form before anything relies on it."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from typing import TypeAlias

import numpy as np

from tfdist.errors import CheckpointError, InvalidArgumentError
from tfdist.limits import excerpt, parse_json
from tfdist.state.checkpoint_file import (
    About,
    File,
    file_name,
    FIRST_FORMAT_WITH_BLOCKS,
    frozen_arrays,
    MAX_ABOUT_BYTES,
    READABLE_FORMATS,
)

_Form: TypeAlias = Callable[[object], bool]
_FORMAT_OF_FROZEN_FILES = 5  # always has them; later formats may
_MAX_DIMENSIONS = 64  # NumPy's limit
# Each block has an entry of 30 bytes before its data, and one of 46 in the index of its archive.
_BLOCK_OVERHEAD_BYTES = 76


def _is(*kinds: type) -> _Form:
    return lambda value: type(value) in kinds


def _integer(least: int) -> _Form:
    return lambda value: type(value) is int and least <= value < 2**63


def _optional(form: _Form) -> _Form:
    return lambda value: value is None or form(value)


def _list_of(form: _Form) -> _Form:
    return lambda value: isinstance(value, list) and all(map(form, value))


def _dict_of(form: _Form) -> _Form:
    return lambda value: isinstance(value, dict) and all(map(form, value.values()))


def _record(forms: Mapping[str, _Form], **if_present: _Form) -> _Form:
    return lambda value: (
        isinstance(value, dict)
        and all(key in value and form(value[key]) for key, form in forms.items())
        and all(form(value[key]) for key, form in if_present.items() if key in value)
    )


def _is_id(value: object) -> bool:
    # It becomes part of a file's name.
    return isinstance(value, str) and re.fullmatch("[0-9a-f-]{1,64}", value) is not None


def _is_dtype(value: object) -> bool:
    # NumPy also parses descriptions of records and subarrays, of any size.
    if not (
        isinstance(value, str) and re.fullmatch(r"[<>|][biufcSUV]\d{1,9}|[a-z]\w{2,31}", value)
    ):
        return False
    try:
        dtype = np.dtype(value)
    except (TypeError, ValueError):
        return False
    return dtype.itemsize > 0 and not dtype.hasobject


_COUNT = _integer(0)
_POSITION = {"epoch": _COUNT, "step": _COUNT, "iterators": _is(int), "read": _COUNT}


def _is_position(value: object) -> bool:
    return (
        isinstance(value, dict)
        and _record(_POSITION)(value)
        and value.keys() <= {*_POSITION, "order"}
        and _list_of(_COUNT)(value.get("order", []))
    )


_IN_ALL_FORMATS = {
    "place": _is_position,
    "ranks": _integer(1),
    "model": _list_of(_is(str)),
    # The form of a state is its callback's business.
    "callbacks": _list_of(_record({"class": _is(str), "state": lambda state: True})),
}
_SINCE_FORMAT_4 = {
    "id": _is_id,
    "block_bytes": _integer(1),
    "arrays": _dict_of(
        _record({"dtype": _is_dtype, "shape": _list_of(_COUNT), "shards": _list_of(_is(list))})
    ),
}
_FROZEN = _record(
    {
        "shared_id": _optional(_is_id),
        "bytes": _COUNT,
        "ranks": _list_of(_COUNT),
        "digests": _dict_of(_is(str)),
    }
)
_RANDOM_STATE = "[A-Za-z0-9+/]{13366}=="  # 1,253 floats in Base64
_NUMBERS = _list_of(_is(float))


def _is_path(value: object) -> bool:
    return bool(value) and _list_of(_is(str))(value)


def _is_random_state(value: object) -> bool:
    return isinstance(value, str) and re.fullmatch(_RANDOM_STATE, value) is not None


def _is_weight(value: object) -> bool:
    return _COUNT(value) or _is_path(value)


_OUTSIDE = _record(
    {"path": _is_path, "first": _COUNT, "count": _COUNT, "trained": _optional(_list_of(_is_weight))}
)
_PART = _record(
    {
        "name": _is(str),
        "samples": _NUMBERS,
        "order": _NUMBERS,
        "tolerance": _is(float),
        "files": _list_of(_COUNT),
    },
    sizes=_dict_of(_COUNT),
)
_RUN = _record(
    {"id": _is_id, "seeds": _is(str), "data": _optional(_list_of(_PART))},
    validation=_list_of(_PART),
    learning_rates=_dict_of(_list_of(_is(float))),
)
_ORDER = _record(
    {
        "batch_size": _optional(_COUNT),
        "is_repeatable": _is(bool),
        "seeds": _list_of(_list_of(_is(int))),
        "generators": _optional(_is_random_state),
        "last_batch": _optional(_NUMBERS),
    },
    initial_epoch=_COUNT,
    earlier_iterators=_list_of(_is(int)),
    per_rank=_list_of(
        _record(
            {
                "devices": _COUNT,
                "batch_size": _optional(_COUNT),
                "seeds": _list_of(_list_of(_is(int))),
            }
        )
    ),
)
_OPTIONAL = {
    "dtypes": _dict_of(_is_dtype),
    "flush_momentum": _list_of(_is(bool)),
    "frozen": _FROZEN,
    "input_seed": _is(int),
    "input_shares": _optional(_list_of(_COUNT)),
    "order": _ORDER,
    "outside": _list_of(_OUTSIDE),
    "rates": _list_of(_COUNT),
    "run": _RUN,
    "trained": _list_of(_optional(_list_of(_is_weight))),
    "replay": _optional(_is_position),
    "schedule": _optional(_is(str)),
    "script": _is(dict),
    "shuffles": _dict_of(_list_of(_is(int))),
    "stopped": _is(bool),
    "torch": _optional(
        _record(
            {
                "generators": _dict_of(_is(str)),
                "has_validated": _is(bool),
                "open_pass": _optional(_is(dict)),
            }
        )
    ),
    "unsaved": _list_of(_COUNT),
}


def parse_header(data: bytes) -> About:
    """Returns stored metadata; raises `CheckpointError` if it has the wrong form.

    Metadata of an unknown format is not checked: it is no damage, and is refused as too new.
    """
    try:
        about = parse_json(data.decode(), "The metadata", MAX_ABOUT_BYTES)
    except (InvalidArgumentError, UnicodeDecodeError) as error:
        raise CheckpointError(
            "The checkpoint's metadata is not readable.", cause=excerpt(str(error))
        ) from error
    if not (isinstance(about, dict) and type(about.get("format")) is int):
        raise _wrong_form("format")
    if about["format"] not in READABLE_FORMATS:
        return about

    has_blocks = about["format"] >= FIRST_FORMAT_WITH_BLOCKS
    forms = {key: form for key, form in _OPTIONAL.items() if key in about} | _IN_ALL_FORMATS
    if has_blocks:
        forms |= _SINCE_FORMAT_4
    if about["format"] == _FORMAT_OF_FROZEN_FILES or ("frozen" in about and not has_blocks):
        forms |= {"frozen": _FROZEN, "id": _is_id}
    for key, form in forms.items():
        if key not in about or not form(about[key]):
            raise _wrong_form(key)
    if has_blocks:
        for name, entry in about["arrays"].items():
            if not _is_covered(entry["shape"], entry["shards"], about["ranks"]):
                raise _wrong_form(f"arrays/{name}")
    return about


def check_file_sizes(about: About, name: str, sizes: Mapping[str, int]) -> None:
    """Raises `CheckpointError` unless the files are large enough for the arrays in the metadata.

    After this check, the work to read a checkpoint is in proportion to its stored bytes.
    """
    needed: dict[tuple[int, bool], int] = {}
    for array, entry in about["arrays"].items():
        is_frozen = array in frozen_arrays(about)
        itemsize = np.dtype(entry["dtype"]).itemsize
        block_length = max(1, about["block_bytes"] // itemsize)
        for start, stop, writer in entry["shards"]:
            num_blocks = -((start - stop) // block_length)
            size = (stop - start) * itemsize + num_blocks * _BLOCK_OVERHEAD_BYTES
            needed[writer, is_frozen] = needed.get((writer, is_frozen), 0) + size
    for key, size in needed.items():
        stored = name if key == File(0) else file_name(about, File(*key))
        if size > sizes.get(stored, 0):
            cause = f"{stored} is {'too short for its arrays' if stored in sizes else 'missing'}"
            raise CheckpointError("The checkpoint is truncated or corrupt.", cause=cause)


def _is_covered(shape: list[int], shards: list[list[object]], num_ranks: int) -> bool:
    """Returns whether shards follow each other from an array's first element to its last."""
    if len(shape) > _MAX_DIMENSIONS or math.prod(filter(None, shape)) >= 2**56:
        return False
    end = 0
    for shard in shards:
        if len(shard) != 3:
            return False
        start, stop, writer = shard
        if not (type(start) is int and type(stop) is int and type(writer) is int):
            return False
        if not (end == start < stop and 0 <= writer < num_ranks):
            return False
        end = stop
    return end == math.prod(shape)


def _wrong_form(entry: str) -> CheckpointError:
    return CheckpointError(
        "An entry of the checkpoint's metadata is missing or has the wrong form.",
        entry=excerpt(entry),
    )

"""Limits on input that a user or a cluster manager supplies, and JSON parsing within them."""

import json

from tfdist.errors import InvalidArgumentError

MAX_JSON_DEPTH = 100
_EXCERPT_CHARACTERS = 200


def check_limit(source: str, count: int, limit: int, unit: str) -> None:
    """Refuses an input whose `count` of some `unit`, such as "words", is above `limit`.

    Example:
        >>> check_limit("The host file", 3, 1000, "words")
    """
    if count > limit:
        raise InvalidArgumentError(
            f"{source} has more than {limit:,} {unit}, far more than a job needs: check that it "
            "is the right input.",
            source=source,
            limit=limit,
        )


def excerpt(text: str) -> str:
    """Returns as much of a text as an error message should repeat."""
    return text if len(text) <= _EXCERPT_CHARACTERS else f"{text[:_EXCERPT_CHARACTERS]}..."


def parse_json(text: str, source: str, max_characters: int) -> object:
    """Parses JSON; raises `InvalidArgumentError` if it is too long, too deep or malformed.

    Example:
        >>> parse_json('{"hosts": ["a"]}', "SM_HOSTS", 2**20)
        {'hosts': ['a']}
    """
    check_limit(source, len(text), max_characters, "characters")
    try:
        value = json.loads(text.lstrip("\ufeff"))
        depth = _depth(value)
    except RecursionError:
        value, depth = None, MAX_JSON_DEPTH + 1
    except ValueError as error:
        raise InvalidArgumentError(
            f"{source} is not valid JSON ({error}).", source=source, text=excerpt(text)
        ) from error
    # What the parser accepts depends on the Python version, and may be too deep to copy or print.
    check_limit(source, depth, MAX_JSON_DEPTH, "levels of nesting")
    return value


def _depth(value: object) -> int:
    depth = 0
    level = [value] if isinstance(value, (list, dict)) else []
    while level:
        depth += 1
        level = [
            child
            for parent in level
            for child in (parent.values() if isinstance(parent, dict) else parent)
            if isinstance(child, (list, dict))
        ]
    return depth

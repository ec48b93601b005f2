"""JSON within limits."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.errors import refused
from tests.support.json_values import JSON_VALUES
from tfdist.errors import InvalidArgumentError
from tfdist.limits import MAX_JSON_DEPTH, parse_json


@given(JSON_VALUES)
@settings(derandomize=True, deadline=None)
def test_json_is_read_up_to_its_limit(value):
    text = json.dumps(value)
    assert parse_json(text, "X", len(text)) == value
    with refused(InvalidArgumentError, source="X", limit=len(text) - 1):
        parse_json(text, "X", len(text) - 1)


@given(st.text('[]{}",:1e-\\ a', max_size=12))
@settings(derandomize=True, deadline=None)
def test_any_text_is_read_or_refused(text):
    try:
        expected = json.loads(text)
    except ValueError:
        with refused(InvalidArgumentError, source="X", text=text):
            parse_json(text, "X", 100)
    else:
        assert parse_json(text, "X", 100) == expected


@pytest.mark.parametrize(("opening", "closing"), [("[", "]"), ('{"a":', "}")])
def test_nesting_is_limited(opening, closing):
    def nested(depth):
        return opening * depth + "1" + closing * depth

    assert parse_json(nested(MAX_JSON_DEPTH), "X", 2**20) == json.loads(nested(MAX_JSON_DEPTH))
    for depth in (MAX_JSON_DEPTH + 1, 100_000):
        with refused(InvalidArgumentError, limit=MAX_JSON_DEPTH):
            parse_json(nested(depth), "X", 2**20)


def test_an_error_repeats_only_the_start_of_a_long_text():
    with refused(InvalidArgumentError) as caught:
        parse_json("x" * 100_000, "X", 2**20)
    assert len(str(caught.value)) < 400

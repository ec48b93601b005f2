"""Asserts on the type and the facts of an error, so that its wording is free to change."""

import contextlib

import pytest


@contextlib.contextmanager
def refused(kind, /, **facts):
    """Expects an error of tfdist whose `received` has these values; `...` stands for any value."""
    with pytest.raises(kind) as caught:
        yield caught
    received = caught.value.received
    assert facts.keys() <= received.keys(), received
    assert {name: received[name] for name in facts if facts[name] is not ...} == {
        name: value for name, value in facts.items() if value is not ...
    }

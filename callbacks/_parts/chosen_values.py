"""Replaces attributes of layers and optimizers, and remembers the values that the script gave them.

A second `fit` of the same model must start from the script's values, not from those that were
chosen for the first.
"""

from collections.abc import Mapping

from tfdist.attached import Field, Record


class _ChoiceInfo(Record):
    replaced = Field[dict[str, tuple[object, object]]](factory=dict)
    """For each attribute, the script's value and the chosen one."""


def choose(target: object, settings: Mapping[str, object]) -> bool:
    """Sets attributes of `target`, and returns whether any has changed.

    A setting of None leaves its attribute as it is.
    """
    changed = {
        name: value
        for name, value in settings.items()
        if value is not None and getattr(target, name) != value
    }
    for name, value in changed.items():
        _ChoiceInfo(target).replaced[name] = scripts_value(target, name), value
        setattr(target, name, value)
    return bool(changed)


def scripts_value(target: object, name: str) -> object:
    """Returns the last value of an attribute that did not come from `choose`."""
    current = getattr(target, name)
    own, chosen = _ChoiceInfo(target).replaced.get(name, (current, current))
    return own if current == chosen else current

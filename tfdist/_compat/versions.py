"""The versions of TensorFlow and Keras that tfdist is tested with."""

from collections.abc import Mapping

# The oldest and the newest minor version of each package; setup.cfg allows these, and the tests run
# on both ends.
STACKS = {
    "current": {"tensorflow": ("2.21", "2.22"), "keras": ("3.15", "3.16")},
    "addons": {"tensorflow": ("2.15", "2.15"), "keras": ("2.15", "2.15")},
}


def name_stack(versions: Mapping[str, str]) -> str:
    """The name in `STACKS` to which some versions belong; "newer" if one is newer than those, and
    none older; else "unknown".
    """
    minors = {name: _minor(versions.get(name, "0")) for name in ("tensorflow", "keras")}
    for stack, tested in STACKS.items():
        if all(
            _minor(tested[name][0]) <= minor <= _minor(tested[name][1])
            for name, minor in minors.items()
        ):
            return stack
    return (
        "newer"
        if all(_minor(oldest) <= minors[name] for name, (oldest, _) in STACKS["current"].items())
        else "unknown"
    )


def _minor(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split(".")[:2])

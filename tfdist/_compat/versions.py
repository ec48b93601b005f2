"""The versions of TensorFlow and Keras that tfdist is tested with."""

from collections.abc import Mapping

# The oldest and the newest minor version of each package; setup.cfg allows these, and the tests run
# on both ends.
STACKS = {
    "current": {"tensorflow": ("2.21", "2.22"), "keras": ("3.15", "3.16")},
    "addons": {"tensorflow": ("2.15", "2.15"), "keras": ("2.15", "2.15")},
}


def name_stack(versions: Mapping[str, str]) -> str:
    """Returns the name of the entry in `STACKS` that covers some package versions.

    If none does, the result is "newer" when no package is older than the current stack, and
    "unknown" otherwise.
    """
    minors = {name: _minor(versions.get(name, "0")) for name in ("tensorflow", "keras")}
    for stack, tested in STACKS.items():
        if all(
            _minor(tested[name][0]) <= minor <= _minor(tested[name][1])
            for name, minor in minors.items()
        ):
            return stack
    if all(_minor(oldest) <= minors[name] for name, (oldest, _) in STACKS["current"].items()):
        return "newer"
    return "unknown"


def _minor(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split(".")[:2])

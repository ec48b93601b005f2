"""Random JSON values, for property tests of parsers."""

import copy

from hypothesis import strategies as st

JSON_VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.sampled_from([-1, 0, 1, 10**12, 10**400])
    | st.floats(allow_nan=False)
    | st.text(max_size=4),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner, max_size=3)
    ),
    max_leaves=6,
)


def paths(value, path=()):
    """Yields the keys that lead to each value inside another."""
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield (*path, key)
            yield from paths(value[key], (*path, key))


@st.composite
def with_one_change(draw, original):
    """Draws a copy of a JSON value in which one inner value is missing or replaced."""
    changed = parent = copy.deepcopy(original)
    *outer, last = draw(st.sampled_from(list(paths(original))))
    for key in outer:
        parent = parent[key]
    if draw(st.integers(0, 3)):
        parent[last] = draw(JSON_VALUES)
    else:
        del parent[last]
    return changed

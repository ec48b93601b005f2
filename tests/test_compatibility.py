"""The table of features that cannot be combined."""

import pathlib

import pytest

from tests.support.errors import refused
from tfdist.compatibility import check_compatible, CONFLICTS, Feature, markdown_table
from tfdist.errors import IncompatibleFeaturesError


@pytest.mark.parametrize(
    "conflict",
    CONFLICTS,
    ids=lambda conflict: "+".join(feature.name for feature in conflict.features),
)
def test_a_conflict_is_refused_only_when_all_its_features_are_in_use(conflict):
    first, *others = conflict.features
    with refused(
        IncompatibleFeaturesError, **{feature.name.lower(): 2 for feature in conflict.features}
    ) as caught:
        check_compatible({first: 2}, dict.fromkeys(others, 2))
    assert conflict.reason in str(caught.value)
    for unused in conflict.features:
        for value in (None, False):
            assert check_compatible(dict.fromkeys(conflict.features, 2) | {unused: value}) is None


def test_every_feature_is_in_a_conflict():
    assert {feature for conflict in CONFLICTS for feature in conflict.features} == set(Feature)


def test_the_docs_have_this_table():
    page = (pathlib.Path(__file__).parent.parent / "docs/reference/compatibility.md").read_text()
    assert page.endswith(markdown_table()), "run python -m tfdist.compatibility"

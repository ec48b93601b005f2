"""A check that all ranks fail when they read different data."""

import pytest


def fails_on_all_ranks(model, data, cause, **kwargs):
    """Ranks that read different data say so, and why."""
    with pytest.raises(Exception, match="All ranks must read the same samples") as caught:
        model.fit(data, verbose=0, **kwargs)
    assert cause in str(caught.value), str(caught.value)

"""The gather to rank 0, at simulated sizes."""

import pytest

from tfdist.plans.gathering import gathering


@pytest.mark.parametrize("size", [1, 2, 3, 7, 2048, 2189])
def test_rank_0_gets_every_row_in_order_from_few_partners(size):
    held = {}
    for rank in reversed(range(size)):
        branch = gathering(rank, size)
        held[rank] = [rank] + [None] * (branch.length - 1)
        for child, rows in branch.children.items():
            assert gathering(child, size).parent == rank
            assert len(held[child]) == len(rows)
            held[rank][rows.start : rows.stop] = held.pop(child)
        assert len(branch.children) <= (size - 1).bit_length()
    assert held == {0: list(range(size))}

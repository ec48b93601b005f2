import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tfdist.plans.shards import RowLayout


@pytest.mark.slow
@settings(derandomize=True)
@given(st.lists(st.integers(1, 40), min_size=1, max_size=4), st.integers(2, 9))
def test_shards_cover_a_tensor_in_order_and_fit_their_message(shape, ranks):
    layout = RowLayout.of(shape, ranks)
    shards = [layout.rows_of(group_rank) for group_rank in range(ranks)]
    assert layout.rows * layout.width == math.prod(shape)
    assert [0, *(shard.stop for shard in shards)] == [
        *(shard.start for shard in shards),
        layout.rows,
    ]
    assert all(
        shard.start == group_rank * layout.padded_rows
        for group_rank, shard in enumerate(shards)
        if shard
    )
    assert max(map(len, shards)) <= layout.padded_rows < layout.rows / ranks + 2
    assert layout.padded_rows * layout.width % 2 == 0

from hypothesis import given
from hypothesis import strategies as st

from tests.support.errors import refused
from tfdist.errors import InvalidArgumentError
from tfdist.plans.pipelines import neighbours, pipelines_of


def test_literal_tables():
    assert pipelines_of(8, 4) == [(0, 2, 4, 6), (1, 3, 5, 7)]
    assert pipelines_of(8, 4, has_local_steps=True) == [(0, 1, 2, 3), (4, 5, 6, 7)]
    assert pipelines_of(3, 1) == [(0,), (1,), (2,)]
    assert neighbours([(0, 2), (1, 3)], 0) == [(0, 2), (1, 3)]
    assert neighbours([(0, 2), (1, 3)], 1) == [(0,), (2,), (1,), (3,)]
    with refused(InvalidArgumentError, pipelined=3, ranks=4):
        pipelines_of(4, 3)


@given(pipelines=st.integers(1, 4), stages=st.integers(1, 7))
def test_every_rank_is_in_one_group_and_all_neighbours_are_paired(pipelines, stages):
    ranks = pipelines_of(pipelines * stages, stages)
    pairs = []
    for first in (0, 1):
        groups = neighbours(ranks, first)
        assert sorted(rank for group in groups for rank in group) == list(range(pipelines * stages))
        pairs += [group for group in groups if len(group) == 2]
    assert sorted(pairs) == sorted(
        (pipeline_ranks[k], pipeline_ranks[k + 1])
        for pipeline_ranks in ranks
        for k in range(stages - 1)
    )

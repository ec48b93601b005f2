"""An optimizer must receive the gradient slices of one process, since Adam and clipping square each
of them.
"""

import pytest

import tfdist
from tests.step.plain_keras import assert_matches_plain_keras
from tests.support.harness import Layout, on_ranks
from tests.support.step import lookup_programs
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import UnsupportedStepError


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_every_kind_of_lookup():
    assert_matches_plain_keras(lookup_programs.run, "adam", "custom_step", "compiled")


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_other_ways_to_run_a_step():
    assert_matches_plain_keras(
        lookup_programs.run, "eager", "dynamic_length", "custom_loop", "nested"
    )


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_a_transformer_and_wrapped_optimizers():
    assert_matches_plain_keras(
        lookup_programs.run,
        "vision_transformer",
        "loss_scale",
        *(["accumulation"] if KERAS_3 else []),
    )


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_a_table_whose_optimizer_state_is_split_by_rows():
    assert_matches_plain_keras(lookup_programs.run, "one_table", shard_optimizer=True)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_every_kind_of_lookup_on_shards():
    assert_matches_plain_keras(lookup_programs.run, "adam", "dynamic_length", partition_steps=False)


@on_ranks(Layout(1, 2))
def test_lookups_that_cannot_be_seen_on_shards_are_refused():
    tfdist.distribute(partition_steps=False)
    with pytest.raises(UnsupportedStepError, match="within a nested"):
        lookup_programs.nested()
    with pytest.raises(UnsupportedStepError, match="run_eagerly"):
        lookup_programs.eager()

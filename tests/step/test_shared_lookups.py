"""An optimizer must receive the gradient slices of one process, since Adam and clipping square each
of them.
"""

from tests.harness import Layout, on_ranks
from tests.step import lookup_programs
from tests.step.plain_keras import assert_matches_plain_keras
from tfdist._compat.keras_version import KERAS_3


@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_every_kind_of_lookup():
    assert_matches_plain_keras(lookup_programs.run, "adam", "custom_step", "compiled")


@on_ranks(Layout(1, 2))
def test_other_ways_to_run_a_step():
    assert_matches_plain_keras(
        lookup_programs.run, "eager", "dynamic_length", "custom_loop", "nested"
    )


@on_ranks(Layout(1, 2))
def test_a_transformer_and_wrapped_optimizers():
    assert_matches_plain_keras(
        lookup_programs.run,
        "vision_transformer",
        "loss_scale",
        *(["accumulation"] if KERAS_3 else []),
    )


@on_ranks(Layout(2, 1, "mpi"))
def test_a_table_whose_optimizer_state_is_split_by_rows():
    assert_matches_plain_keras(lookup_programs.run, "one_table", shard_optimizer=True)

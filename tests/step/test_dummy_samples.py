"""A replica without samples computes on a copy of another's, which must count for nothing."""

import keras
import numpy as np

import tfdist
from tests.harness import Layout, on_ranks
from tests.references import plain_reference
from tests.step import dummy_programs
from tests.step.plain_keras import assert_matches_plain_keras


@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_fit_evaluate_predict_and_a_custom_step():
    assert_matches_plain_keras(dummy_programs.run, "methods", "custom_step")


@on_ranks(Layout(2, 1, "mpi"))
def test_per_rank_data_composite_inputs_and_eager_steps():
    assert_matches_plain_keras(
        dummy_programs.run, "per_rank", "per_rank_pairs", "composite", "eager"
    )


@on_ranks(Layout(2, 1, "mpi"))
def test_a_pipeline_stage_gets_no_empty_microbatch():
    expected = plain_reference("dummy stages", lambda: dummy_programs.run("stages"))["stages"]
    with tfdist.HierarchicalStrategy(pipelined=True).scope():
        keras.utils.set_random_seed(0)
        actual = dummy_programs.stages(
            lambda model: tfdist.pipeline.PipelineModel(model, ["CPU:0", "CPU:0"], "gpipe", 1)
        )
    for array, reference in zip(actual, expected, strict=True):
        np.testing.assert_allclose(array, reference, rtol=1e-4)

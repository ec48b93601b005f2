"""A default yields to the arguments that it would contradict."""

import enum

import keras
import pytest

from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.pipeline_model import chain, compiled
from tfdist.cli.start import Job
from tfdist.errors import InvalidArgumentError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import DGC
from tfdist.pipeline import PipelineModel
from tfdist.sync import DiLoCo


@pytest.mark.parametrize(
    ("sparsity", "rampup"),
    [(0, ()), (0.75, ()), (0.9, (0.75,)), (0.999, (0.75, 0.9375, 0.984375, 0.996))],
)
def test_the_rampup_stays_below_the_sparsity(sparsity, rampup):
    assert DGC.from_config(DGC(sparsity=sparsity).get_config()).rampup == rampup


@pytest.mark.parametrize(("initial_scale", "min_scale"), [(0.25, 0.25), (8.0, 1.0)])
def test_the_minimum_loss_scale_is_not_above_the_first(initial_scale, min_scale):
    optimizer = LossScaleOptimizer(keras.optimizers.SGD(), initial_scale)
    assert optimizer.get_config()["min_scale"] == min_scale


def test_an_explicit_minimum_loss_scale_is_kept():
    optimizer = LossScaleOptimizer(keras.optimizers.SGD(), 0.25, min_scale=1.0)
    assert optimizer.get_config()["min_scale"] == 1


@pytest.mark.parametrize(
    ("arguments", "flushes"),
    [
        ({}, True),
        ({"trust_coefficient": 0.1}, True),
        ({"flush_momentum": False}, False),
        ({"momentum_masking": False}, False),
        ({"momentum_correction": False}, False),
    ],
)
def test_dgc_flushes_except_in_the_paper_and_its_ablations(arguments, flushes):
    assert DGC.from_config(DGC(**arguments).get_config()).flush_momentum is flushes


def test_a_round_has_a_step_for_each_fragment():
    assert DiLoCo(fragments=2).every_steps == 500
    assert DiLoCo(fragments=600).every_steps == 600
    with refused(InvalidArgumentError, fragments=600):
        DiLoCo(500, fragments=600)
    with refused(InvalidArgumentError, fragments="many"):
        DiLoCo(fragments="many")


def test_a_local_job_starts_its_minimum_of_processes():
    assert Job(0, (), ("x.py",), min_processes=2).size == 2


@pytest.mark.slow
@on_ranks(Layout(1, 4))
def test_a_pipeline_follows_its_balance():
    model = compiled(PipelineModel(chain(2), balance=[1, 1]), "rmsprop")
    assert model.get_config()["devices"] == ["CPU:0", "CPU:1"]
    assert model.schedule == "gpipe"
    # The `str` of such a member is not its value.
    schedules = enum.Enum("Schedule", {"GPIPE": "gpipe"}, type=str)
    assert PipelineModel(chain(2), 2, schedules.GPIPE, balance=[1, 1]).schedule == "gpipe"

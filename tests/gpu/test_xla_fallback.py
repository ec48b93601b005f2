"""Segments on GPUs are tried, and run uncompiled if XLA's compiler fails on them."""

import pytest
import tensorflow as tf

from tests.gpu.cases import CASES
from tests.gpu.launch import on_gpus
from tests.gpu.training import distribute
from tests.support.gpu.features import layout_of


def check_on_rank(layout):
    from tests.support.xla import fallback as programs
    from tests.support.xla.programs import recording

    distribute(CASES["plain"], layout)
    for build, steps in ((programs.failing_update, 1), (programs.failing_forward, 2)):
        programs.assert_falls_back(build(), programs.expected(build), steps_per_execution=steps)
    with recording() as traces:
        programs.check_three_steps(tf.atan, "GPU:0")
    assert traces.fallbacks()
    assert not traces.failures


@pytest.mark.parametrize("layout", [layout_of("2x1"), layout_of("1x2")], ids=str)
def test_a_segment_falls_back(layout):
    on_gpus(layout, check_on_rank, layout)

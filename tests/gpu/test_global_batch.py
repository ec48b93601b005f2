"""Steps that depend on the global batch give one process's values on GPUs."""

import pytest

from tests.gpu.cases import CASES
from tests.gpu.launch import on_gpus
from tests.gpu.test_features import layout_of
from tests.gpu.training import distribute
from tests.programs.small_steps import check_small_steps
from tests.step.global_batch.test_custom_steps import check_masked_dataset


def check_on_rank(layout):
    distribute(CASES["plain"], layout)
    check_small_steps(jit_compile=False)


@pytest.mark.parametrize("layout", [layout_of("2x1"), layout_of("2x2")], ids=str)
def test_small_steps_equal_one_process(layout):
    on_gpus(layout, check_on_rank, layout)


def test_masks_stay_on_shards():
    on_gpus(layout_of("2x2"), check_masked_dataset)

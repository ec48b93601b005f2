"""Code outside `fit` gives one process's values on GPUs, and keeps their copies equal."""

import pytest

from tests.gpu.cases import CASES
from tests.gpu.launch import on_gpus
from tests.gpu.training import distribute
from tests.programs import outside_fit as programs
from tests.support.gpu.features import layout_of
from tests.support.rank import this_rank


def check_on_rank(layout):
    distribute(CASES["plain"], layout)
    if this_rank() == 0:
        programs.check(programs.stateful_layers, "graph")
        programs.check(programs.watched_variables)
    else:
        programs.check(programs.exported_model)
        programs.check(programs.stateful_saved_model)
        programs.check(programs.plain_variables, "eager")
    programs.check(programs.around_fit, "xla")


@pytest.mark.parametrize("layout", [layout_of("2x1"), layout_of("2x2")], ids=str)
def test_code_outside_fit_equals_one_process(layout):
    on_gpus(layout, check_on_rank, layout)

"""Whole scripts on two GPUs, and stopping where a step's barrier overlaps its computation."""

import pytest

from tests.gpu.launch import on_gpus, visible_gpus
from tests.support.harness import Layout
from tests.support.preemption.stopping import check_each_hook
from tests.support.scripts.whole_scripts import (
    check_keras_scripts,
    check_third_party_scripts,
    REPEATS,
    TIMEOUT_S,
)

pytestmark = pytest.mark.timeout(REPEATS * TIMEOUT_S)


def test_keras_scripts(tmp_path_factory):
    check_keras_scripts("mpirun", tmp_path_factory, visible_gpus(2))


def test_third_party_scripts(tmp_path):
    check_third_party_scripts("mpirun", tmp_path, visible_gpus(2))


def test_one_rank_stops_all():
    on_gpus(Layout(2, 1, "mpi"), check_each_hook)

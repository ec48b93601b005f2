"""Horovod's programs give Horovod's results, with only the import changed."""

import pytest

from tests.horovod_api.oracle import check, TRAINING
from tests.support.harness import Layout, on_ranks

LAYOUTS = Layout(2, 1, "mpi"), Layout(3, 1, "tensorflow"), Layout(2, 1, "horovod")


@pytest.mark.slow(except_for=["mpi-2x1"])
@pytest.mark.smoke(only=["horovod-2x1"])
@on_ranks(*LAYOUTS)
def test_training():
    check(*TRAINING)


@pytest.mark.slow(except_for=["tensorflow-3x1"])
@on_ranks(*LAYOUTS)
def test_collectives():
    check("collectives", "mpi_ops")


@pytest.mark.slow(except_for=["mpi-2x1"])
@on_ranks(*LAYOUTS)
def test_loops_and_conditions():
    check("control_flow")


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow"))
def test_compiled_collectives():
    check("control_flow", "mpi_ops", jit=True)


@pytest.mark.slow
@on_ranks(*LAYOUTS)
def test_compiled_training():
    check(*TRAINING, jit=True)


@pytest.mark.essential
@on_ranks(Layout(2, 1, "tensorflow"))
def test_a_compiled_fit_and_a_compiled_loop():
    check("clipping", "tape", jit=True)

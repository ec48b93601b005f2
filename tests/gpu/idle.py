"""A collective after 65 idle minutes, longer than gRPC keeps a connection by default.

    python -m tests.gpu tests/gpu/idle.py

gRPC checks every 30 minutes for a call since its previous check, so it may take 60 to drop one.

The file's name keeps it out of the other test runs. TFDIST_TEST_IDLE_S sets another time.
"""

import os

import pytest

from tests.gpu.launch import on_gpus, TIMEOUT_S
from tests.support.harness import Layout
from tests.support.servers import train_around_a_pause

IDLE_S = float(os.environ.get("TFDIST_TEST_IDLE_S", 65 * 60))


@pytest.mark.timeout(IDLE_S + 2 * TIMEOUT_S)
def test_a_collective_after_a_long_silence():
    layout = Layout(2, 1, "tensorflow")
    paths = on_gpus(layout, train_around_a_pause, IDLE_S, timeout_s=IDLE_S + TIMEOUT_S)
    assert all("TensorFlow's collectives (NCCL)" in path for path in paths)

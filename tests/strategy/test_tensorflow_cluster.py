"""With TensorFlow's collectives, signals, pauses and lost ranks have the effect that they have on
the host path.
"""

import os
import signal
import time

import pytest

from tests.support.strategy.tensorflow_cluster import check_survivor_exits, job, step


def send(ranks, number):
    for rank in ranks:
        os.kill(rank.pid, number)


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_a_job_survives_a_pause_and_obeys_sigterm(tmp_path):
    with job(tmp_path, "plain", "handler and thread") as ranks:
        send(ranks, signal.SIGSTOP)
        time.sleep(13)  # longer than TensorFlow's coordination service would allow
        for rank in ranks:
            send([rank], signal.SIGCONT)
            time.sleep(1.5)
        step(ranks)
        send(ranks, signal.SIGTERM)
        assert [rank.wait(10) for rank in ranks] == [-signal.SIGTERM, 42]


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("victim", [0, 1])
def test_a_killed_rank_ends_one_that_waits_in_a_collective(tmp_path, victim):
    check_survivor_exits(tmp_path, victim)

"""The counts of the self-test's check `endurance`, and its verdicts."""

import math
import mmap
import os
import threading
import time
from unittest import mock

import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tfdist.cli.selftest import endurance, resources
from tfdist.data.datasets.iterator_cleanup import destroy_when_collected

MEBIBYTE = 2**20


@on_ranks(Layout())
def test_each_resource_is_counted_while_it_is_held():
    before = resources.count_resources(())
    done = threading.Event()
    thread = threading.Thread(target=done.wait, daemon=True)
    thread.start()
    regions = [mmap.mmap(-1, 1) for _ in range(50)]  # shared ones are never merged
    memory = b"x" * (64 * MEBIBYTE)
    with open(os.devnull):
        during = resources.count_resources(())
    done.set()
    rise = {name: during[name] - before[name] for name in before}
    assert rise.keys() == {"threads", "mappings", "descriptors", "host bytes"}
    assert (rise["threads"], rise["descriptors"]) == (1, 1)
    assert rise["mappings"] >= len(regions)
    assert rise["host bytes"] == pytest.approx(len(memory), abs=8 * MEBIBYTE)

    garbage = [memory]
    garbage.append(garbage)
    del memory, garbage
    assert resources.count_resources(())["host bytes"] < before["host bytes"] + 8 * MEBIBYTE


class Iterator:
    """Calls `end` in the background when it is destroyed."""

    def __init__(self, end):
        destroy_when_collected(self, end)


@on_ranks(Layout())
def test_an_iterator_that_ends_slowly_is_no_leak_but_one_that_hangs_is():
    before = resources.count_resources(())["threads"]
    for _ in range(8):
        Iterator(lambda: time.sleep(0.5))
    # The system may list a thread for a moment after Python has joined it.
    assert resources.count_resources(())["threads"] <= before + 4

    done = threading.Event()
    for _ in range(3):
        Iterator(done.wait)
    with mock.patch.object(resources, "_CLEANUP_TIMEOUT_S", 0.1):
        during = resources.count_resources(())["threads"]
    done.set()
    assert during >= before + 3


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_a_descriptor_that_one_rank_leaks_in_each_predict_call_fails():
    strategy = tfdist.HierarchicalStrategy()
    build_model = endurance.build_model

    def build_leaking_model():
        model = build_model()
        predict = model.predict

        def leak(*arguments, **options):
            if strategy.rank == 1:
                os.open(os.devnull, os.O_RDONLY)
            return predict(*arguments, **options)

        model.predict = leak
        return model

    endurance.build_model = build_leaking_model
    *_, result = endurance.check(strategy)
    assert result.status == "failed"
    assert "rank 1: descriptors" in result.detail
    assert "rank 0" not in result.detail


@on_ranks(Layout())
def test_level_counts_pass_only_if_the_model_has_learned():
    strategy = tfdist.HierarchicalStrategy()
    samples = [{"threads": 7}] * endurance.SHORT.epochs
    for error, status in [(0.01, "passed"), (0.9, "failed"), (math.nan, "failed")]:
        with mock.patch.object(endurance, "train", return_value=endurance.Outcome(samples, error)):
            assert [result.status for result in endurance.check(strategy)] == ["skipped", status]
    with mock.patch.object(endurance, "can_count", return_value=False):
        assert [result.status for result in endurance.check(strategy)] == ["skipped"]

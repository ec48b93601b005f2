import json
import math
import pathlib

import pytest

from tfdist.plans.advice import (
    advise,
    Compression,
    DGC,
    Job,
    predict_settings,
    sample_shapes,
    Setting,
)
from tfdist.plans.cost import Link, Network

COMPRESSIONS = {
    "bf16": Compression(2, 0.01),
    "int8": Compression(4, 0.03, 2),
    "powersgd": Compression(60, 0.2, 1),
}
MODEL = (33_000_000,) * 3 + (1_000_000,)  # 100 MB; the last bucket is small


def network(bytes_per_s):
    return Network(Link(1e-5, 5e9), Link(5e-5, bytes_per_s), 5e9)


@pytest.mark.slow(except_for=["1250000000.0-0.5-300000000.0-None"])
@pytest.mark.parametrize(
    ("bytes_per_s", "step_s", "memory_bytes", "taken"),
    [
        (1.25e9, 0.5, None, ""),  # 10 Gbit/s: the backward pass hides the all-reduce
        (1.25e8, 0.5, None, "compression='int8'"),
        (1.25e8, 1.0, None, "compression='bf16'"),
        (1.25e7, 5.0, None, "compression='int8'"),
        (1.25e7, 2.0, None, "compression='powersgd'"),
        (1.25e7, 0.5, 1000e6, "compression='powersgd'"),
        (1.25e7, 0.5, 600e6, "shard_optimizer=True, compression='bf16'"),
        (1.25e7, 0.05, None, "sync=tfdist.sync.DiLoCo(50), compression='int8'"),
        (1.25e9, 0.5, 700e6, "one process a host"),
        (1.25e9, 0.5, 300e6, None),
    ],
)
def test_recommendation(bytes_per_s, step_s, memory_bytes, taken):
    predictions = predict_settings(
        Job(MODEL, hosts=2, ranks_per_host=2, step_s=step_s), network(bytes_per_s), COMPRESSIONS
    )
    advised = advise(predictions, memory_bytes)
    assert (advised and advised.write) == taken, predictions


@pytest.mark.slow
def test_predictions_by_hand():
    """Two ranks on two hosts: each sends half of the array, twice."""
    wire = Network(Link(0, 1e12), Link(0, 1e8), 1e12)
    predictions = {
        setting.write: setting
        for setting in predict_settings(
            Job([10**7] * 10, 2, 1, step_s=0.3), wire, {"bf16": Compression(2, 0.1)}
        )
    }
    # Two thirds of a step hide some of it.
    assert predictions[""].step_s == pytest.approx(0.3 + 1.0 - 0.2, rel=0.01)
    assert predictions["compression='bf16'"].step_s == pytest.approx(
        0.4 + 0.5 - 0.4 * 2 / 3, rel=0.01
    )
    assert predictions["shard_optimizer=True"].step_s == pytest.approx(
        0.3 + 0.5 - 0.2 + 0.5, rel=0.01
    )
    assert predictions["sync=tfdist.sync.LocalSGD(8)"].step_s == pytest.approx(
        0.3 + 1.0 / 8, rel=0.01
    )
    assert predictions[""].sent_bytes == 10**8 == 2 * predictions["compression='bf16'"].sent_bytes
    assert predictions[""].memory_bytes == 4 * 10**8  # weights, gradients, and Adam's two
    assert predictions["shard_optimizer=True"].memory_bytes == 3 * 10**8


@pytest.mark.slow
def test_the_overhead_is_paid_per_exchange():
    wire = network(1e9)
    twice = {"powersgd": Compression(60, 0.0, messages=2)}
    without, with_cost = (
        {
            setting.write: setting.step_s
            for setting in predict_settings(Job([10**6], 2, 1, 0.1, exchange_s=cost_s), wire, twice)
        }
        for cost_s in (0, 0.05)
    )
    more_s = {write: with_cost[write] - without[write] for write in with_cost}
    assert more_s[""] == pytest.approx(0.05)
    assert more_s["compression='powersgd'"] == pytest.approx(0.1)
    assert more_s["sync=tfdist.sync.LocalSGD(8)"] == pytest.approx(0.05 / 8)
    assert more_s["sync=tfdist.sync.DiLoCo(50)"] == pytest.approx(0.05 / 50)


def test_one_process_needs_nothing():
    assert [
        setting.write
        for setting in predict_settings(Job(MODEL, 1, 1, 0.1), network(1e9), COMPRESSIONS)
    ] == [""]
    same = [Setting("a", 2, 1.0, 0, 0), Setting("b", 1, 1.05, 0, 0), Setting("c", 0, 1.2, 0, 0)]
    assert advise(same).write == "b"


def test_the_default_is_left_where_nothing_is_clearly_faster():
    assert advise([Setting("", 0, 1.01, 0, 0), Setting("a", 0, 1.0, 0, 0)]).write == ""
    assert advise([Setting("", 0, 1.05, 0, 0), Setting("a", 0, 1.0, 0, 0)]).write == "a"


def predicted(compressions, **changed):
    job = Job([9 * 10**7, 10**7], 2, 1, step_s=3.0)._replace(**changed)
    return {
        setting.write: setting
        for setting in predict_settings(
            job, Network(Link(0, 1e15), Link(0, 1e8), 1e15), compressions
        )
    }


@pytest.mark.slow
def test_nothing_hides_packing_copying_and_the_last_bucket():
    predictions = predicted({"none": Compression(1, 0.2), "int8": Compression(4, 0.7)}, copy_s=4e-9)
    assert predictions[""].step_s == pytest.approx(3 + 0.2 + 0.4 + 0.1)
    assert (predictions[""].low_s, predictions[""].high_s) == pytest.approx(
        (3.1 / 1.15 + 0.6 / 1.5, 3.1 * 1.15 + 0.6 * 1.5)
    )
    assert predictions["compression='int8'"].step_s == pytest.approx(3 + 0.7 + 0.1 + 0.025)
    assert "compression='none'" not in predictions


@pytest.mark.slow
def test_combinations():
    predictions = predicted({**COMPRESSIONS, "dgc": Compression(300, 0.1)})
    # Weights travel whole.
    assert predictions["shard_optimizer=True, compression='int8'"].sent_bytes == 10**8 * (
        1 / 8 + 1 / 2
    )
    assert (
        predictions["sync=tfdist.sync.BoundedStaleness(3), compression='int8'"].sent_bytes
        == 10**8 / 4
    )
    assert [write for write in predictions if "dgc" in write.lower()] == [DGC]
    assert not any("sync" in write and "powersgd" in write for write in predictions)


@pytest.mark.slow
def test_dgc_is_a_mild_change_only_from_momentum_sgd():
    for slots, changes in ((1, 1), (2, 2)):
        predictions = predicted({"dgc": Compression(300, 0.001, 1)}, slots=slots, step_s=0.1)
        assert (predictions[DGC].changes, predictions[DGC].memory_bytes) == (changes, 4 * 10**8)
        assert "flush_momentum=True" in advise(list(predictions.values())).write


@pytest.mark.parametrize(
    "shapes", [[(4096, 4096), (4096,)] * 300, [(10**10,)], [(8, 8)] * 999, [(3, 3, 4096, 4096), ()]]
)
def test_a_sample_is_quick_to_time(shapes):
    sample = sample_shapes(shapes)
    assert 0 < len(sample) <= 24
    assert sum(map(math.prod, sample)) <= 1.5 * 2**23


@pytest.mark.slow
def test_every_codec_is_within_25_percent_of_the_benchmark():
    stored = json.loads(
        (pathlib.Path(__file__).parents[2] / "benchmarks" / "results" / "advice.json").read_text()
    )["found"]
    writes = {
        "default": "",
        "dgc": DGC,
        **{name: f"compression={name!r}" for name in ("bf16", "fp16", "int8", "powersgd")},
    }
    assert stored
    for case in stored.values():
        codecs = {name: Compression(**fields) for name, fields in case["compressions"].items()}
        predictions = {
            setting.write: setting
            for setting in predict_settings(
                Job(**case["job"]), Network.from_dict(case["network"]), codecs
            )
        }
        for name, write in writes.items():
            assert 1000 * predictions[write].step_s == pytest.approx(
                case["measured_ms"][name], rel=0.25
            )
        assert (
            1000 * predictions["sync=tfdist.sync.LocalSGD(8), compression='int8'"].high_s
            > case["measured_ms"]["local+int8"]
        )


@pytest.mark.parametrize(
    ("hosts", "ranks_per_host", "bytes_per_s", "update_s", "taken"),
    [
        (2, 1, 1.25e9, 0.4, "shard_optimizer=True"),
        (2, 1, 1.25e9, 0.02, ""),  # little to save
        (2, 1, 2e8, 0.4, ""),  # the all-gather costs more
        (2, 1, 1e10, 0.04, ""),
        (8, 1, 1e10, 0.04, "shard_optimizer=True"),  # more ranks save more
        (1, 2, 2e8, 0.4, "shard_optimizer=True"),
        (2, 4, 2e8, 0.4, "shard_optimizer='hosts'"),
    ],
)
def test_sharding_is_advised_for_speed(hosts, ranks_per_host, bytes_per_s, update_s, taken):
    job = Job(MODEL, hosts, ranks_per_host, step_s=1.0, update_s=update_s)
    settings = predict_settings(job, network(bytes_per_s), {})
    assert advise([setting for setting in settings if not setting.changes]).write == taken


def test_sharding_divides_the_update_and_adds_an_exchange():
    predictions = predicted({}, update_s=1.0, exchange_s=0.01)
    assert predictions[""].step_s == pytest.approx(3 + 0.1 + 0.01)
    assert predictions["shard_optimizer=True"].step_s == pytest.approx(2.5 + 0.05 + 0.5 + 0.02)

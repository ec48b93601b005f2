"""The memory estimate.

To print its errors against benchmarks/memory.py: python -m tests.plans.test_memory
"""

import json
import pathlib
import re

import pytest

from tests.support.plans.memory import dense, options
from tfdist.plans.memory import (
    estimate_options,
    estimate_pipeline,
    fewest_hosts,
    Layer,
    Limits,
    Size,
    Training,
    Weight,
)

STORED = json.loads(
    (pathlib.Path(__file__).parents[2] / "benchmarks" / "results" / "memory.json").read_text()
)["cases"]
# A job that exceeded its limit has no peak.
MEASURED = {name: case for name, case in STORED.items() if "peak_mb" in case}
SLOTS = {"sgd": 0, "rmsprop": 1, "adagrad": 1, "adam": 2, "adamw": 2}
KERNEL = 4 * 2048**2
REPLICATED = "train, 24 x 2048, adam, replicated, 4 ranks"
OMITS_SAVING = pytest.mark.xfail(
    reason="the estimate omits the copy that Keras makes to save a replicated model", strict=True
)


def kernels(count, **kwargs):
    return [Layer([Weight((2048, 2048), **kwargs)], [Size(1000)]) for _ in range(count)]


def table(rows):
    return [Layer([Weight((rows, 64), is_embedding=True, lookups=[Size(256)])], [Size(256)])]


def estimate_of(name):
    batch_size = int(match[1]) if (match := re.search(r"at batch (\d+)", name)) else 8
    kind, shape, *rest = name.split(", ")
    count, width = map(int, shape.split(" x "))
    ranks = int(re.match(r"\d*", rest[-1])[0] or 1)
    if kind == "startup":
        return options(table(count), batch_size, 0, 1, ranks)[""]
    slots = SLOTS[rest[0].split()[0]]
    return options(dense(count, width), batch_size, slots, 1, ranks)[
        "" if rest[1] == "replicated" else f"{rest[1]}=True"
    ]


def compare(name, case):
    """The estimated and the measured MB of the fullest rank, without the data: an array, and its
    tensors as x and as y.
    """
    estimate = estimate_of(name)
    data_mb = 3 * case.get("x_mb", 0)
    in_fit = max(max(peaks) for phase, peaks in case["peak_mb"].items() if phase != "after fit")
    return {
        "until fit ends": (estimate.training_bytes / 1e6, in_fit - data_mb),
        "overall": (estimate.cpu_bytes / 1e6, case["highest_mb"] - data_mb),
    }


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=OMITS_SAVING if name == REPLICATED else ()) for name in STORED],
)
def test_the_estimate_is_within_15_percent_of_the_benchmark(name):
    if name not in MEASURED:
        assert estimate_of(name).cpu_bytes / 1e6 > 0.85 * STORED[name]["limit_mb"]
        return
    for estimated, measured in compare(name, STORED[name]).values():
        assert estimated == pytest.approx(measured, rel=0.15)


def test_the_estimate_is_within_15_percent_until_a_replicated_model_is_saved():
    peaks = STORED[REPLICATED]["peak_mb"]
    measured = pytest.approx(max(peaks["building"] + peaks["training"]), rel=0.15)
    estimate = estimate_of(REPLICATED)
    assert estimate.training_bytes / 1e6 == measured
    assert estimate.cpu_bytes / 1e6 == measured


def test_what_each_option_divides():
    estimates = options(kernels(8), batch_size=17, hosts=2, ranks_per_host=2)
    assert [
        (name, *(size / KERNEL for size in option.step_bytes[:3]))
        for name, option in estimates.items()
    ] == [
        ("", 8, 8, 16),
        ("shard_optimizer='hosts'", 8, 8, 8),
        ("shard_optimizer=True", 8, 8, 4),
        ("shard_weights='hosts'", 4, 4 + 2, 8),
        ("shard_weights=True", 2, 2 + 2, 4),
    ]
    assert {option.step_bytes.activations for option in estimates.values()} == {(8 + 2) * 5 * 1000}
    assert estimates["shard_weights=True"].host_bytes - estimates[""].host_bytes == 8 * KERNEL
    assert list(options(kernels(8), ranks_per_host=1)) == [""]


def test_owners_have_whole_variables_unless_one_exceeds_a_fair_share():
    assert [
        options(kernels(count))["shard_optimizer=True"].step_bytes.optimizer_state / KERNEL
        for count in (5, 1)
    ] == [4, 0.5]


def test_the_state_that_is_gathered_after_fit_must_fit_on_the_host():
    estimate = options(kernels(64), ranks_per_host=16)["shard_optimizer=True"]
    assert estimate.device_bytes == sum(estimate.step_bytes) < 3 * 64 * KERNEL
    assert estimate.host_bytes - estimate.runtime_bytes == 2 * 64 * KERNEL


def test_tied_frozen_and_quantized_weights():
    layers = (
        kernels(1) * 2
        + kernels(1, is_trainable=False)
        + kernels(4, is_trainable=False, is_float=False, itemsize=1)
    )
    assert options(layers)[""].step_bytes[:3] == (3 * KERNEL, KERNEL, 2 * KERNEL)
    assert options(layers)["shard_weights=True"].step_bytes.weights == 1.5 * KERNEL


def test_a_table_is_never_gathered_and_its_gradient_is_sparse():
    for name, option in options(table(10**6), slots=0).items():
        assert option.step_bytes[:2] == (64e6 if name else 256e6, 2 * 8 * 256)
        assert option.step_bytes.buffers < 5e6


def test_a_pipeline_is_as_large_as_its_fullest_stage():
    estimate = estimate_pipeline(Training(kernels(4), 8, 2, 1, 2), [0, 1])
    assert estimate.step_bytes[:4] == (
        (4 + 3) * KERNEL,
        6 * KERNEL,
        6 * KERNEL,
        3 * 8000 + 2 * 4000,
    )
    assert estimate.host_bytes - estimate.runtime_bytes == 9 * KERNEL


@pytest.mark.slow
def test_the_fewest_hosts():
    job = Training(kernels(64), 8, 2, 1, 2)
    limits = Limits(device_bytes=0.5e9)
    first = next(
        hosts
        for hosts in range(1, 99)
        if limits.cheapest(estimate_options(job._replace(hosts=hosts)), 2)
    )
    assert (
        fewest_hosts(job, limits, 4096)[0] == fewest_hosts(job, limits, 2 * first)[0] == first > 2
    )
    assert fewest_hosts(job, limits, 2 * first - 1) is None
    # Each rank builds the whole model.
    assert fewest_hosts(job, limits._replace(host_bytes=2 * 64 * KERNEL), 4096) is None


if __name__ == "__main__":
    for name, case in MEASURED.items():
        errors = [
            f"{span} {ours:.0f} for {real} MB ({ours / real - 1:+.1%})"
            for span, (ours, real) in compare(name, case).items()
        ]
        print(f"{name}: {'; '.join(errors)}")

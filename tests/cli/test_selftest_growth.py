"""The criterion by which `tfdist selftest` and `make soak KIND=gpu` find leaks."""

import numpy as np
import pytest

from tfdist.cli.selftest.growth import ALLOWANCES, Growth, measure_growth, MIN_EPOCHS

EPOCHS = 25
STEPS_PER_EPOCH = 200
COUNTED = [name for name in ALLOWANCES if "bytes" not in name]


def growth_of(resource, counts):
    (growth,) = measure_growth([{resource: int(count)} for count in counts], STEPS_PER_EPOCH)
    return growth


def test_the_second_fifth_is_compared_with_the_last():
    counts = np.repeat([1, 10, 99, 99, 14], 5)
    assert growth_of("threads", counts) == Growth("threads", start=10, end=14, allowed=3)


@pytest.mark.parametrize("epochs", [MIN_EPOCHS, EPOCHS, 1000])
@pytest.mark.parametrize("resource", COUNTED)
def test_one_more_in_each_epoch_is_a_leak(resource, epochs):
    assert not growth_of(resource, 100 + np.arange(epochs)).is_level


def test_the_smallest_tensor_in_each_epoch_is_a_leak():
    assert not growth_of("GPU bytes", 256 * np.arange(EPOCHS)).is_level


@pytest.mark.parametrize(("bytes_per_step", "is_level"), [(100, True), (2000, False)])
def test_two_kilobytes_of_host_memory_in_each_step_are_a_leak(bytes_per_step, is_level):
    counts = 10**9 + bytes_per_step * STEPS_PER_EPOCH * np.arange(EPOCHS)
    assert growth_of("host bytes", counts).is_level == is_level


def test_any_new_communicator_is_a_leak():
    assert not growth_of("communicators", [1] * 15 + [2] * 10).is_level


@pytest.mark.parametrize("resource", ALLOWANCES)
def test_growth_in_the_warm_up_is_no_leak(resource):
    assert growth_of(resource, 10**8 * np.minimum(np.arange(EPOCHS), 5)).is_level


@pytest.mark.parametrize("epochs", [MIN_EPOCHS, EPOCHS])
@pytest.mark.parametrize("pool", [-8, 8])
@pytest.mark.parametrize("period", [2, 3, 4, 7, 11])
def test_a_pool_that_comes_and_goes_is_no_leak_and_hides_none(epochs, pool, period):
    for phase in range(period):
        counts = 100 + pool * (np.arange(epochs) % period == phase)
        assert growth_of("threads", counts).is_level
        assert not growth_of("threads", counts + np.arange(epochs)).is_level


def test_too_few_epochs_are_refused():
    with pytest.raises(ValueError):
        growth_of("threads", [1] * (MIN_EPOCHS - 1))

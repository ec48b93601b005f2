import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tfdist.pipeline.schedule import (
    active_passes,
    BACKWARD,
    count_staleness,
    draw,
    eager_1f1b,
    FORWARD,
    gpipe,
    one_forward_one_backward,
    round_passes,
    Slot,
)

PLANS = [gpipe, one_forward_one_backward, eager_1f1b]


def test_literal_lists():
    assert gpipe(2, 1) == [
        Slot(0, 0, "F", 0),
        Slot(1, 1, "F", 0),
        Slot(2, 1, "B", 0),
        Slot(3, 0, "B", 0),
    ]
    assert one_forward_one_backward(2, 2) == [
        Slot(0, 0, "F", 0),
        Slot(1, 1, "F", 0),
        Slot(2, 0, "F", 1),
        Slot(2, 1, "B", 0),
        Slot(3, 0, "B", 0),
        Slot(3, 1, "F", 1),
        Slot(4, 1, "B", 1),
        Slot(5, 0, "B", 1),
    ]
    assert one_forward_one_backward(1, 2) == [
        Slot(0, 0, "F", 0),
        Slot(1, 0, "B", 0),
        Slot(2, 0, "F", 1),
        Slot(3, 0, "B", 1),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("plan", PLANS)
@given(stages=st.integers(1, 9), minibatches=st.integers(1, 12))
def test_every_pass_once_in_an_order_that_data_allow(plan, stages, minibatches):
    slots = plan(stages, minibatches)
    assert len(slots) == len(set(slots)) == 2 * stages * minibatches
    assert len({(slot.clock, slot.stage) for slot in slots}) == len(slots)  # one thing at a time
    at = {(slot.minibatch, slot.direction, slot.stage): slot.clock for slot in slots}
    for minibatch in range(minibatches):
        passes = [(FORWARD, k) for k in range(stages)] + [
            (BACKWARD, k) for k in reversed(range(stages))
        ]
        clocks = [at[minibatch, direction, stage] for direction, stage in passes]
        assert all(earlier < later for earlier, later in itertools.pairwise(clocks))


def test_no_stage_idles_between_filling_and_draining():
    stages = 4
    minibatches = 20
    slots = one_forward_one_backward(stages, minibatches)
    for clock in range(2 * stages, 2 * minibatches - 1):
        assert {slot.stage for slot in slots if slot.clock == clock} == set(range(stages))


def test_few_micro_batches_wait_however_many_there_are():
    for stage in range(4):
        held = most = 0
        for slot in eager_1f1b(4, 50):
            if slot.stage == stage:
                held += 1 if slot.direction == FORWARD else -1
                most = max(most, held)
        assert most == 2 * (4 - stage) - 1


@pytest.mark.parametrize("stages", range(1, 9))
def test_staleness_as_counted_is_that_of_the_formula(stages):
    """Chen, Yang and Cheng 2018, arXiv 1809.02839, section 4, for stages that take equally long,
    forward and backward.
    """
    formula = [(k // 2 + stages - k - 1, k // 2) for k in range(stages)]
    assert list(zip(*count_staleness(one_forward_one_backward, stages))) == formula


def test_a_schedule_with_longer_backward_passes_is_counted():
    """Twice as long as forward: the formula does not hold."""

    def plan(stages, minibatches):
        slots = []
        for i in range(minibatches):
            slots += [Slot(3 * i + k, k, FORWARD, i) for k in range(stages)]
            slots += [
                Slot(3 * i + stages + 1 + 2 * (stages - 1 - k), k, BACKWARD, i)
                for k in range(stages)
            ]
        return slots

    assert count_staleness(plan, 3) == ((2, 1, 1), (0, 0, 1))


def test_drawing():
    assert draw(gpipe(1, 10)).splitlines() == [
        "stage 0  " + " ".join(f"{d}{m}" for d in "FB" for m in range(10))
    ]


def test_literal_rounds():
    assert round_passes(1) == (Slot(0, 0, "F", 0), Slot(1, 0, "B", 0))
    assert round_passes(3) == (
        Slot(0, 0, "F", 0),
        Slot(4, 1, "B", 0),
        Slot(2, 2, "F", 0),
        Slot(5, 0, "B", 0),
        Slot(1, 1, "F", 0),
        Slot(3, 2, "B", 0),
    )


@pytest.mark.parametrize("stages", range(1, 9))
@given(minibatches=st.integers(1, 20))
def test_rounds_are_the_schedule_two_clocks_at_a_time(stages, minibatches):
    """Whether it is known from the beginning when it ends, or not."""
    passes = []
    for number in range(minibatches + stages - 1):
        last = minibatches - 1 if number >= minibatches else None
        active = active_passes(stages, number, last)
        passes += [
            (number, slot.stage, slot.direction, number - slot.clock // 2) for slot in active
        ]
    expected = [
        (slot.clock // 2, *slot[1:]) for slot in one_forward_one_backward(stages, minibatches)
    ]
    assert sorted(passes) == sorted(expected)
    clock_of = {slot[1:]: slot.clock for slot in one_forward_one_backward(stages, minibatches)}
    assert all(
        clock_of[one[1:]] <= clock_of[other[1:]] for one, other in itertools.pairwise(passes)
    )

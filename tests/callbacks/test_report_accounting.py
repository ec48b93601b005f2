"""The report's accounting, headline and page, on made-up times."""

import json

import pytest

from tfdist.callbacks._parts.report import page
from tfdist.callbacks._parts.report.accounting import (
    BETWEEN_STEPS,
    COMMUNICATION,
    compare_ranks,
    COMPUTATION,
    divide,
    EpochTime,
    INPUT,
    Part,
    per_step,
    Reading,
    REGROUPING,
    slow_rank,
    STARTUP,
    VALIDATION,
    WAITING,
)
from tfdist.callbacks._parts.report.headline import headline
from tfdist.callbacks._parts.report.history import History

pytestmark = pytest.mark.essential


def test_only_training_is_divided_and_nothing_counts_twice():
    readings = {
        COMPUTATION: Reading(10, input_s=1, wait_s=2, regroup_s=3),
        BETWEEN_STEPS: Reading(5, wait_s=1, exchange_s=4),
        VALIDATION: Reading(6, input_s=5, wait_s=1),
    }
    assert divide(readings, training=[COMPUTATION, BETWEEN_STEPS], wire_s=3) == {
        COMPUTATION: 4,
        INPUT: 1,
        WAITING: 3,
        REGROUPING: 3,
        COMMUNICATION: 3,
        BETWEEN_STEPS: 1,
        VALIDATION: 6,
    }


def test_overlapping_timers_make_no_part_negative():
    seconds = divide({COMPUTATION: Reading(4, wait_s=3)}, training=[COMPUTATION], wire_s=3)
    assert seconds == {COMPUTATION: 0, WAITING: 3, COMMUNICATION: 1}


FAST = {COMPUTATION: 2, COMMUNICATION: 8}
SLOW = {COMPUTATION: 9, COMMUNICATION: 1}


@pytest.mark.parametrize(
    ("ranks", "expected"),
    [
        ([FAST, SLOW], "waiting for rank 1: 70%"),
        ([SLOW, FAST], "waiting for rank 0: 70%"),
        ([FAST, FAST], "communication: 80%"),
        ([SLOW, SLOW], "computation: 90%"),
        ([{COMPUTATION: 2, WAITING: 8}, {COMPUTATION: 2, INPUT: 8}], "input: 80%"),
        ([{COMPUTATION: 2, WAITING: 8}] * 2, "waiting for other ranks: 80%"),
        ([{COMPUTATION: 10}, {COMPUTATION: 1}], "computation: 100%"),  # nobody waits
        ([{COMPUTATION: 2, Part("callback", "Upload"): 8}], "the callback Upload: 80%"),
        ([{COMPUTATION: 2, Part("saving", "Saver"): 8}], "saving with Saver: 80%"),
    ],
)
def test_the_headline_names_the_cause(ranks, expected):
    times = [per_step(seconds, 2) for seconds in ranks]
    total = compare_ranks(ranks[0], 2, times)
    assert sum(total.values()) == 10
    epochs = [EpochTime(0, 1, total, slow_rank=slow_rank(times))]
    finding = headline(total, epochs, is_asynchronous=False).finding
    assert finding == f"The largest cost is {expected} of the wall time."


def test_a_short_trial_names_what_a_long_run_would_pay():
    finding, advice = headline({STARTUP: 5, COMPUTATION: 3, INPUT: 2}, [], is_asynchronous=False)
    assert finding.startswith("The largest recurring cost is computation: 30%")
    assert "Next is input: 20%" in advice
    assert "Start-up and this report took 50%" in advice


def test_the_page_escapes_names_and_groups_many_epochs():
    seconds = {COMPUTATION: 1.0, Part("callback", '"><script>'): 3.0}
    epochs = [EpochTime(n, 800, seconds, ("<script>",) if n == 70 else ()) for n in range(120)]
    history = History([{"epoch": 0, "<script>": 1.0}], epochs)
    assert History.from_state(json.loads(json.dumps(history.to_state()))) == history
    largest = headline(history.total(), epochs, is_asynchronous=False)
    text = page.render("<script>", largest, history, [], b"")
    assert "<script>" not in text
    assert "<b>200</b>samples per second" in text
    assert (text.count('class="bar"'), text.count('class="mark"')) == (60, 1)

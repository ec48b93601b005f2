"""The roster's state machine, change by change."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tfdist.cli.member.roster import Roster


def after(*changes):
    roster = Roster()
    for name, *arguments in changes:
        getattr(roster, name)(*arguments)
    return roster


def test_a_run_starts_with_the_offered_workers_and_later_ones_join():
    roster = after(
        ("offer", "b", "b:2"),
        ("offer", "a", "a:1"),
        ("begin", 1, ["a", "b"]),
        ("begin", 1, ["b"]),
        ("offer", "c", "c:3"),
    )
    assert roster.addresses == ["a:1", "b:2", "c:3"]
    assert roster.founders == 2
    assert [roster.index_of(address) for address in ("a:1", "c:3", "d:4")] == [0, 2, None]


def test_a_member_that_missed_the_start_must_offer_again():
    roster = after(("offer", "a", "a:1"), ("offer", "b", "b:2"), ("begin", 1, ["a"]))
    assert roster.addresses == ["a:1"]
    assert roster.offered == {}


def test_a_replacement_worker_gets_a_new_index():
    roster = after(
        ("offer", "a", "a:1"), ("begin", 1, ["a"]), ("leave", "a"), ("offer", "a", "a:5")
    )
    assert [roster.index_of(address) for address in ("a:1", "a:5")] == [0, 1]


def test_a_run_is_over_when_no_reachable_member_has_a_worker():
    begun = ("offer", "a", "a:1"), ("offer", "b", "b:2"), ("begin", 1, ["a", "b"])
    assert not after(*begun, ("leave", "a")).is_over(lambda member: True)
    assert after(*begun, ("leave", "a")).is_over(lambda member: member != "b")
    assert after(*begun, ("leave", "a"), ("leave", "b")).is_over(lambda member: True)
    assert not after(*begun[:2]).is_over(lambda member: True)


def test_renew_is_idempotent():
    roster = after(
        ("offer", "a", "a:1"),
        ("begin", 1, ["a"]),
        ("renew", 1),
        ("offer", "a", "a:2"),
        ("renew", 1),
        ("begin", 1, ["a"]),
    )
    assert (roster.run, roster.founders, roster.offered) == (2, 0, {"a": "a:2"})


def test_after_the_end_an_offer_is_for_another_run():
    roster = after(("offer", "a", "a:1"), ("begin", 1, ["a"]), ("end", 1), ("offer", "a", "a:2"))
    assert (roster.run, roster.offered) == (2, {"a": "a:2"})


CHANGES = st.one_of(
    st.tuples(st.just("offer"), st.sampled_from("abc"), st.integers(1, 10**6).map("{}".format)),
    st.tuples(st.just("begin"), st.integers(1, 4), st.lists(st.sampled_from("abc"), unique=True)),
    st.tuples(st.just("leave"), st.sampled_from("abc")),
    st.tuples(st.sampled_from(["end", "renew"]), st.integers(1, 4)),
)


@pytest.mark.slow
@given(st.lists(CHANGES, max_size=30))
def test_indices_never_change_during_a_run(changes):
    roster = Roster()
    for name, *arguments in changes:
        before = roster.run, list(roster.addresses)
        getattr(roster, name)(*arguments)
        assert roster.run >= before[0]
        if roster.run == before[0]:
            assert roster.addresses[: len(before[1])] == before[1]

"""The comparison and the verdict of `tfdist verify`, on arrays alone."""

import numpy as np
import pytest

from tfdist.cli.verify.comparison import compare, Difference, Entry, Kind, Tolerance
from tfdist.cli.verify.report import check_reference, DIFFERENT, EQUAL, judge, NOT_VERIFIED
from tfdist.cli.verify.results import Result


def single(value, kind=Kind.TRAINABLE):
    return {"key": Entry("w", kind, np.asarray(value))}


def adam_step(rate=1e-3, **gradients):
    """Returns the snapshot after Adam's first step from weights of zero."""
    snapshot = {}
    for name, values in gradients.items():
        gradient = np.float32(values)
        for slot, value in {"m": 0.1 * gradient, "v": 0.001 * gradient**2}.items():
            snapshot[f"{slot}/{name}"] = Entry(f"{slot}/{name}", Kind.SLOT, value, slot, name, rate)
        weight = -rate * gradient / (np.abs(gradient) + 1e-7)
        snapshot[name] = Entry(name, Kind.TRAINABLE, weight, "weights")
    return snapshot


def differing(expected, actual, previous=None, **tolerance):
    return [name for name, _ in compare(expected, actual, previous or {}, Tolerance(**tolerance))]


def test_a_weight_is_judged_by_its_update():
    snapshots = (single([1.0001]), single([1.0002]))
    assert differing(*snapshots, single([1.0])) == ["w"]
    assert differing(*snapshots, single([0.0])) == []
    assert differing(*snapshots, single([1.0]), rtol=2) == []
    assert differing(*snapshots, single([1.0]), atol=1e-3) == []


def test_the_last_bit_of_a_large_weight_may_differ():
    weight = np.float32([1000])
    assert not differing(single(weight), single(np.nextafter(weight, 2 * weight)), single(weight))


def test_noise_that_adam_amplifies_is_no_difference():
    expected = adam_step(kernel=[1, -2, 1e-7], bias=[1e-7, -2e-7, 0])
    actual = adam_step(kernel=[1, -2, -1e-7], bias=[-1e-7, 1e-7, 3e-7])
    assert differing(expected, actual) == []

    actual["bias"].value[0] = 1
    assert differing(expected, actual) == ["bias"]


def test_a_gradient_scale_shows_in_the_slots_alone():
    assert differing(adam_step(w=[0.01, -0.02]), adam_step(w=[0.02, -0.04])) == ["m/w", "v/w"]


def test_equal_slots_do_not_excuse_a_wrong_update():
    gradients = {"kernel": [1, -2], "bias": [1e-6, 1e-6]}
    assert differing(adam_step(**gradients), adam_step(2e-3, **gradients)) == ["kernel", "bias"]


def test_weights_are_named_before_slots():
    assert differing(adam_step(w=[1]), adam_step(w=[-1])) == ["w", "m/w"]


@pytest.mark.parametrize(
    ("expected", "actual", "detail"),
    [
        ([[1.0, 2.0]], [[1.0, 3.0]], "at [0, 1] is 3.0, but 2.0"),
        (1.0, np.nan, "is nan"),
        (np.inf, 1.0, "but inf"),
        ([np.inf, 1.0], [np.inf, 2.0], "at [1]"),
        (10**9, 10**9 + 1, "is 1000000001"),
        ([1.0], [1.0, 1.0], "shape (2,)"),
    ],
)
def test_a_difference_is_described(expected, actual, detail):
    (difference,) = compare(single(expected), single(actual), {}, Tolerance())
    assert detail in difference.detail


@pytest.mark.parametrize("value", [[], 0.0, [np.nan, -np.inf], [True], ["text"], [1j]])
def test_a_value_equals_itself(value):
    assert not differing(single(value), single(value), single(value), rtol=0, atol=0)


def test_a_missing_variable_differs():
    assert differing(single(1.0), {}) == ["w"]


def test_the_earliest_difference_of_any_rank_is_named():
    late = Result(differing_step=3, differences=[Difference("loss", "")])
    early = Result(differing_step=2, differences=[Difference("bias", "")])
    verdict = judge(Result(steps=3), [late, early])
    assert verdict.code == DIFFERENT
    assert "bias differs first, in step 2 on rank 1" in verdict.text


def test_all_ranks_must_finish_all_steps():
    finished = Result(steps=3, is_finished=True)
    assert check_reference(finished) is None
    assert check_reference(Result(is_finished=True)).code == NOT_VERIFIED
    assert judge(finished, [finished, finished]).code == EQUAL
    assert judge(finished, [finished, Result(steps=2)]).code == NOT_VERIFIED
    assert judge(finished, [finished, Result(steps=2, is_finished=True)]).code == DIFFERENT

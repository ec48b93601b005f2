import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tfdist.plans.recomputation import Cost, plan_recomputation, Value

BATCH_NORM = {
    "images": Value(200),
    "convolved": Value(200, Cost.KERNEL, ["images"]),
    "float32": Value(400, Cost.FUSED, ["convolved"]),
    "mean": Value(4, Cost.KERNEL, ["float32"]),
    "centered": Value(400, Cost.FUSED, ["float32", "mean"]),
    "output": Value(200, Cost.FUSED, ["centered"]),
    "shape": Value(16, Cost.SHAPE, ["output"]),
}


def test_batch_normalization_stores_no_float32_activation():
    needed = ["float32", "centered", "output"]
    assert plan_recomputation(BATCH_NORM, needed, stored=["output"]) == {"float32", "centered"}


def test_a_shape_keeps_no_activation():
    assert plan_recomputation(BATCH_NORM, ["shape"]) == BATCH_NORM.keys() - {"images"}


def test_a_sum_and_a_mask_are_smaller_than_their_inputs():
    values = {
        "left": Value(400),
        "right": Value(400),
        "sum": Value(400, Cost.FUSED, ["left", "right"]),
        "mask": Value(100, Cost.FUSED, ["left"]),
    }
    assert plan_recomputation(values, ["sum", "mask"]) == set()


@pytest.mark.slow
@settings(derandomize=True, deadline=None, max_examples=50)
@given(st.data())
def test_no_kernel_runs_again_for_its_value(data):
    values = {"0": Value(4)}
    for index in range(1, 12):
        inputs = data.draw(st.lists(st.sampled_from(list(values)), max_size=2))
        cost = data.draw(st.sampled_from([None, *Cost]))
        values[str(index)] = Value(data.draw(st.integers(1, 8)), cost, inputs)
    needed, shapes = (data.draw(st.lists(st.sampled_from(list(values)))) for _ in range(2))

    recomputed = plan_recomputation(values, needed, shapes)
    assert all(values[name].cost for name in recomputed)
    while needed:
        name = needed.pop()
        if name in recomputed and values[name].cost is not Cost.SHAPE:
            assert values[name].cost is Cost.FUSED
            needed += values[name].inputs

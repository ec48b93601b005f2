"""Each feature on GPUs equals its CPU reference, and keeps its gradients on the GPUs."""

import dataclasses
import itertools

import pytest

from tests.gpu.cases import CASES
from tests.gpu.emulator import control
from tests.gpu.launch import on_gpus
from tests.gpu.tracing import sizes
from tests.gpu.training import (
    assert_close,
    assert_equal_replicas,
)
from tests.support.gpu.features import (
    assert_gradients_stay_on_gpus,
    layout_of,
    reference_values,
    train_on_rank,
)

HOROVOD_CASES = (
    "plain",
    "embeddings",
    "embeddings_sgd",
    "float16",
    "dgc",
    "int8",
    "powersgd",
    "shard_optimizer",
    "shard_weights",
    "shard_weights_packed",
    "local_sgd",
)
ENVIRONS = {"capability_90": {"MOCKGPU_CAPABILITY": "90"}}
"""The modes besides "graph" and "xla"; these compile too."""


def combinations():
    """Yields each feature in all its layouts and modes.

    `make test-all` takes each layout once, with and without XLA in turn. The rest is a sweep.
    """
    for name, case in CASES.items():
        for layout, mode in zip(case.layouts, itertools.cycle(["xla", "graph"])):
            if not case.compiles:
                yield name, layout_of(layout), "graph"
                continue
            other_mode = "graph" if mode == "xla" else "xla"
            marks = [pytest.mark.sweep] if len(case.layouts) > 1 else []
            yield name, layout_of(layout), mode
            yield pytest.param(name, layout_of(layout), other_mode, marks=marks)
    yield "float16_norm_buckets", layout_of("1x2"), "xla"
    yield "bfloat16", layout_of("2x1"), "capability_90"
    yield "plain", layout_of("2x2", "mpi"), "xla"
    yield "shard_optimizer", layout_of("2x1", "mpi"), "graph"
    yield "1f1b_over_ranks", layout_of("2x1", "mpi"), "graph"
    yield "plain", layout_of("2x2", "horovod"), "graph"
    for name in HOROVOD_CASES:
        yield name, layout_of("2x1", "horovod"), "xla"


@pytest.mark.smoke(
    only=[
        "plain-none-1x2-xla",
        "float16_norm_buckets-tensorflow-2x1-xla",
        "lstm-none-1x2-graph",
        "float16-tensorflow-2x1-graph",
        "hierarchical_lars-tensorflow-2x2-xla",
        "shard_weights-tensorflow-2x1-graph",
    ]
)
@pytest.mark.parametrize(("name", "layout", "mode"), list(combinations()), ids=str)
def test_equals_its_cpu_reference(name, layout, mode):
    case = CASES[name]
    if (name, layout.launcher) == ("shard_weights", "horovod"):
        # Horovod gathers a sharded table's indices on the GPU: 8 samples of two int64 tokens.
        case = dataclasses.replace(case, host_bytes=[8 * 2 * 8])
    results = on_gpus(layout, train_on_rank, name, layout, mode, environ=ENVIRONS.get(mode))
    for result in results:
        assert_close(result.values, reference_values(name, layout, mode), case.tolerance)
    assert_equal_replicas([replica for result in results for replica in result.replicas])
    assert_equal_replicas([result.values["change of weights"] for result in results])
    if control.is_active():
        for result in results:
            assert_gradients_stay_on_gpus(case, result.steps)
            if layout.launcher == "horovod":
                assert any(sizes(step, "nccl") for step in result.steps)
            if name == "plain":  # as in plain Keras: the loss and the metric, for the logs
                assert max(len(sizes(step, "d2h")) for step in result.steps[:-1]) == 2

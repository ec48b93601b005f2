"""Training runs on GPUs, and checks of their compilation and gradient transfers."""

from tests.gpu.cases import CASES, Reference
from tests.gpu.launch import in_plain_process, on_cpus
from tests.gpu.tracing import sizes
from tests.gpu.training import (
    distribute,
    OUTPUTS,
    train,
    train_reference,
)
from tests.support.harness import Layout
from tests.support.references import cached

GRADIENT_BYTES = 4 * OUTPUTS
"""The size of the smallest dense layer's gradient, and of one row of an embedding's.

Scalars and indices are smaller.
"""
SAMPLE_BYTES = {4 * 64, 4 * OUTPUTS}


def layout_of(name, launcher="tensorflow"):
    processes, devices = map(int, name.split("x"))
    return Layout(processes, devices, launcher if processes > 1 else "none")


def train_on_rank(name, layout, mode):
    from tests.support.xla.programs import recording  # it imports tfdist, which references must not

    tfdist = distribute(CASES[name], layout)
    with recording() as traces:
        result = train(CASES[name], tfdist, jit_compile=mode != "graph")
    if mode != "graph":
        assert_compiled(traces)
    return result


def operations_of(segment):
    return {node.op for node in segment.node_def}


def assert_compiled(traces):
    # A pipeline's segments call the functions of its stages.
    work = {"MatMul", "PartitionedCall", "StatefulPartitionedCall"}
    assert any(work & operations_of(segment) for segment in traces.segments().values())
    assert not traces.failures
    assert not traces.uncompiled_steps
    # TensorFlow would start a thread at each run of such a segment.
    assert not any(
        "Collective" in name for part in traces.segments().values() for name in operations_of(part)
    )


def train_alone(name):
    return train_reference(CASES[name])


def reference_values(name, layout=None, mode="graph"):
    if CASES[name].reference is not Reference.SAME_LAYOUT:
        return cached(name, lambda: in_plain_process(train_alone, name).values)
    if not CASES[name].draws_noise:
        mode = "graph"
    layout = layout_of(f"{layout.processes}x{layout.devices}")
    return cached(
        (name, layout, mode), lambda: on_cpus(layout, train_on_rank, name, layout, mode)[0].values
    )


def assert_gradients_stay_on_gpus(case, steps):
    assert steps
    events = [event for step in steps for event in step]
    print("copies to the host in each step:", [sizes(step, "d2h") for step in steps])
    print("copies between GPUs:", sorted(set(sizes(events, "p2p"))))
    assert sizes(events, "launch")
    if case.uses_host:
        return
    for step in steps:
        large = {size for size in sizes(step, "d2h") if size >= GRADIENT_BYTES}
        if step is steps[-1]:  # its one sample is the dummy of the other replicas
            large -= SAMPLE_BYTES
        assert all(size in case.host_bytes for size in large), f"copied to the host: {large}"

"""Training runs on GPUs, and checks of their compilation and gradient transfers."""

from tests.gpu.cases import CASES, Reference
from tests.gpu.launch import HAS_XLA_COLLECTIVES, in_plain_process, on_cpus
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
ONE_PROGRAM = (
    "plain",
    "adamw",
    "convolutions",
    "sync_batch_norm",
    "batch_norm",
    "partitioned_batch_norm",
    "steps_per_execution",
    "custom_step",
    "custom_loop",
    "float16",
    "float16_norm_buckets",
    "bfloat16",
    "hierarchical_lars",
    "embeddings",
    "embeddings_sgd",
)
"""The cases whose products, all-reduces and updates are one XLA program on 2x1."""


def layout_of(name, launcher="tensorflow"):
    processes, devices = map(int, name.split("x"))
    return Layout(processes, devices, launcher if processes > 1 else "none")


def train_on_rank(name, layout, mode):
    from tests.xla.programs import recording  # it imports tfdist, which references must not

    tfdist = distribute(CASES[name], layout)
    with recording() as traces:
        result = train(CASES[name], tfdist, jit_compile=mode != "graph")
    if mode != "graph":
        assert_compiled(traces)
    if name in ONE_PROGRAM and reduces_in_xla(layout, mode):
        assert_one_program(traces)
    return result


def reduces_in_xla(layout, mode):
    is_supported = HAS_XLA_COLLECTIVES and layout.devices == 1 and layout.launcher != "horovod"
    return is_supported and mode in ("xla", "capability_90")


def operations_of(segment):
    return {node.op for node in segment.node_def}


def assert_compiled(traces):
    # A pipeline's segments call the functions of its stages.
    work = {"MatMul", "PartitionedCall", "StatefulPartitionedCall"}
    assert any(work & operations_of(segment) for segment in traces.segments().values())
    assert not traces.failures
    assert not traces.uncompiled_steps


def assert_one_program(traces):
    work = {"MatMul", "CollectiveReduceV2", "AssignVariableOp"}
    assert not {"MatMul", "CollectiveReduceV2"} & traces.uncompiled()
    for segment in traces.segments(1).values():  # trace 0 is the start-up check
        assert work & operations_of(segment) in (work, set()), list(traces.segments(1))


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

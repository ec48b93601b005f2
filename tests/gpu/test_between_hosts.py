"""The order of a compiled step's messages on two hosts, and what its segments wait for."""

import keras
import numpy as np
import pytest

from tests.gpu import tracing
from tests.gpu.cases import Case, options
from tests.gpu.launch import needs_emulator, on_gpus
from tests.gpu.training import distribute
from tests.support.harness import Layout
from tests.support.xla.programs import recording

pytestmark = needs_emulator
WIDTH = 64  # a smaller layer is not compressed
NUM_LAYERS = 3  # as many as a backward pass has segments
LAYER_BYTES = 4 * WIDTH * WIDTH
TWO_BY_TWO = Layout(4, 1, "tensorflow")


def train(layout, arguments):
    """Returns the NCCL calls of a step's buckets, and the functions of that step."""
    case = Case(options(fusion_bytes=LAYER_BYTES + 64, **arguments), on_two_hosts=True)
    distribute(case, layout)
    layers = [
        keras.layers.Dense(WIDTH, "tanh", use_bias=False, kernel_initializer="ones")
        for _ in range(NUM_LAYERS)
    ]
    model = keras.Sequential([keras.Input((WIDTH,)), *layers])
    model.compile("sgd", "mse")
    marks = keras.callbacks.LambdaCallback(
        on_train_batch_begin=lambda batch, logs: tracing.begin_step(),
        on_train_batch_end=lambda batch, logs: tracing.end_epoch(),
    )
    x = np.ones((16, WIDTH), "float32")
    with recording() as traces:
        model.fit(x, x, 8, verbose=0, callbacks=[marks])
    step = tracing.last_epoch()[-1]
    between_hosts = {event.detail for event in step if event.kind == "network"}
    calls = [
        (event.detail.split()[-1].partition(":")[0], event.detail in between_hosts)
        for event in step
        if event.kind == "nccl" and event.size >= LAYER_BYTES / 4
    ]
    return calls, traces[-1]


def on_two_hosts(layout, **arguments):
    environ = {"MOCKGPU_GPUS_PER_HOST": str(layout.processes // 2)}
    return on_gpus(layout, train, layout, arguments, environ=environ)


def awaited_messages(functions, device="GPU"):
    """Returns how many collectives each segment of the backward pass waits for, and the reverse."""
    *_, step = functions.values()
    nodes = {node.name: node for node in step.node_def}

    def ancestors(node):
        found = set()
        pending = [node]
        while pending:
            names = {name.lstrip("^").partition(":")[0] for name in pending.pop().input}
            pending += [nodes[name] for name in names - found if name in nodes]
            found |= names
        return found

    def has_products(node):
        is_segment = node.name.startswith("segment")
        inner = functions[node.attr["f"].func.name].node_def if is_segment else []
        return any(operation.op == "MatMul" for operation in inner)

    segments = [node for node in nodes.values() if has_products(node)]
    messages = [
        node
        for node in nodes.values()
        if node.op.startswith("Collective") and device in node.device
    ]

    def count(waiting, awaited):
        names = {node.name for node in awaited}
        return [len(ancestors(node) & names) for node in waiting]

    return count(segments, messages), count(messages, segments)


@pytest.mark.parametrize(
    ("compression", "call"), [("none", "AllReduce"), ("fp16", "AllGather")], ids=["exact", "fp16"]
)
def test_a_hierarchy_overlaps_its_messages_between_hosts(compression, call):
    ranks = on_two_hosts(TWO_BY_TWO, algorithm="hierarchical", compression=compression)
    for calls, functions in ranks:
        assert calls == [("ReduceScatter", False), (call, True), ("AllGather", False)] * NUM_LAYERS
        messages_before, segments_before = awaited_messages(functions)
        # Each segment follows the reduce-scatter of the previous one, and not its next message.
        assert messages_before == [0, 1, 4]
        assert segments_before[1::3][:NUM_LAYERS] == [1, 2, 3]
        # Besides each message's check for aborts, one lets the next message be queued first.
        assert awaited_messages(functions, "CPU")[0] == [0, 1 + 1, 4 + 2]


def test_a_hierarchy_of_one_level_is_flat_and_a_segment_lets_its_message_start():
    for calls, functions in on_two_hosts(Layout(2, 1, "tensorflow"), algorithm="hierarchical"):
        assert calls == [("AllReduce", True)] * NUM_LAYERS
        # The second message must wait for the first, and the last segment is queued after it.
        assert awaited_messages(functions) == ([0, 0, 1], [1, 2, 3])

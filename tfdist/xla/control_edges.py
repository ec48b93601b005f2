"""Keeps control edges between the host and a GPU from waiting for the GPU's queued kernels.

TensorFlow turns such an edge into the copy of an empty tensor, and a copy in either direction waits
for the compute stream. An int32 tensor stays in host memory on both devices, so an edge that is
relayed by one involves no stream.
"""

from collections.abc import Mapping

import tensorflow as tf
from tensorflow.core.framework.function_pb2 import FunctionDef
from tensorflow.core.framework.node_def_pb2 import NodeDef

from tfdist.xla.scopes import NO_GPU_WAIT, WAITS_FOR_GPU

_PRESERVED = "_grappler_do_not_remove"
_AFTER_COLLECTIVES = frozenset(
    ("Bitcast", "ConcatV2", "GatherV2", "Identity", "Reshape", "Slice", "SplitV")
)


def relay_control_edges(function: FunctionDef) -> None:
    """Relays the control edges that need not wait for a GPU, in a function that is not compiled."""
    nodes = {node.name: node for node in function.node_def}
    for node in nodes.values():
        if WAITS_FOR_GPU in node.attr:
            node.device = "/device:CPU:0"
            node.attr[_PRESERVED].b = True

    relays: dict[tuple[str, str], str] = {}
    for node in nodes.values():
        for index, name in enumerate(node.input):
            if name.startswith("^") and _may_relay(nodes[name[1:]], node, nodes):
                key = (name, node.device)
                if key not in relays:
                    relays[key] = f"tfdist_relay/{len(relays)}"
                    _add_relay(function, relays[key], nodes[name[1:]], node.device)
                node.input[index] = f"^{relays[key]}"


def _may_relay(source: NodeDef, target: NodeDef, nodes: Mapping[str, NodeDef]) -> bool:
    if "CPU" in source.device and "GPU" in target.device:
        return True
    if "GPU" not in source.device or "CPU" not in target.device:
        return False
    if NO_GPU_WAIT in target.attr:
        return True
    # Other operations end when their kernels are queued, but a collective when NCCL has finished.
    origin: NodeDef | None = source
    while origin is not None and origin.op in _AFTER_COLLECTIVES:
        origin = nodes.get(origin.input[0].partition(":")[0])
    return origin is not None and origin.op.startswith(("Collective", "Horovod"))


def _add_relay(function: FunctionDef, name: str, source: NodeDef, device: str) -> None:
    """Adds a node on `device` that runs after `source`."""
    nodes = function.node_def
    zero = nodes.add(name=f"{name}/zero", op="Const", device=source.device)
    zero.input.append(f"^{source.name}")
    zero.attr["dtype"].type = tf.int32.as_datatype_enum
    zero.attr["value"].tensor.CopyFrom(tf.make_tensor_proto(0))

    relay = nodes.add(name=name, op="Identity", input=[f"{zero.name}:output:0"], device=device)
    relay.attr["T"].type = tf.int32.as_datatype_enum
    for node in (zero, relay):  # or Grappler would restore the control edge
        node.attr[_PRESERVED].b = True

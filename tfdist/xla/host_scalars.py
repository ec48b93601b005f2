"""Passes an integer from the host to a compiled segment on a GPU, without making the host wait.

The usual integer is the global batch size, by which Keras weights the mean loss. The host would
wait for an ordinary copy, so a `Range` of one element runs on the GPU instead. Its start is passed
as a kernel argument, and its result is in the GPU's memory.
"""

from collections.abc import Collection

import tensorflow as tf
from tensorflow.core.framework.attr_value_pb2 import AttrValue
from tensorflow.core.framework.node_def_pb2 import NodeDef

_CPU = "/device:CPU:0"
_INT32 = AttrValue(type=tf.int32.as_datatype_enum)
_INT64 = AttrValue(type=tf.int64.as_datatype_enum)
# These only move the values of their first input; `Pack` moves those of all.
_MOVING = ("Identity", "Reshape", "StridedSlice")


def is_only_a_factor(tensor: tf.Tensor, segment: Collection[tf.Operation]) -> bool:
    """Returns whether a segment uses an integer only after casting it to a float.

    XLA must know an integer that decides a shape when it compiles, so such an integer stays on the
    host.
    """
    for op in tensor.consumers():
        if op not in segment:
            continue
        if op.type == "Cast" and op.outputs[0].dtype.is_floating:
            if _leads_to_integer(op, segment):
                return False
            continue
        is_moved = op.type == "Pack" or (op.type in _MOVING and op.inputs[0] is tensor)
        stays_inside = all(user in segment for out in op.outputs for user in out.consumers())
        if not (is_moved and stays_inside and is_only_a_factor(op.outputs[0], segment)):
            return False
    return True


def _leads_to_integer(op: tf.Operation, segment: Collection[tf.Operation]) -> bool:
    """Returns whether a segment turns an operation's float result back into an integer scalar.

    Such an integer may be a length.
    """
    for user in op.outputs[0].consumers():
        is_scalar = user in segment and user.outputs and user.outputs[0].shape.rank == 0
        if is_scalar and (user.outputs[0].dtype.is_integer or _leads_to_integer(user, segment)):
            return True
    return False


def sending_nodes(name: str, source: str, device: str) -> tuple[list[NodeDef], str]:
    """Returns the nodes that put an int32 scalar on a GPU, and a reference to their result.

    The result is an int64 vector, since TensorFlow keeps int32 on the host.
    """
    start, one = f"{name}/start:y:0", f"{name}/one:output:0"
    limit = f"{name}/limit:z:0"
    cast = {"SrcT": _INT32, "DstT": _INT64}
    nodes = [
        NodeDef(name=f"{name}/start", op="Cast", input=[source], device=_CPU, attr=cast),
        _constant(f"{name}/one", tf.make_tensor_proto(1, tf.int64), _CPU),
        NodeDef(
            name=f"{name}/limit", op="AddV2", input=[start, one], device=_CPU, attr={"T": _INT64}
        ),
        NodeDef(
            name=name, op="Range", input=[start, limit, one], device=device, attr={"Tidx": _INT64}
        ),
    ]
    return nodes, f"{name}:output:0"


def receiving_nodes(name: str, argument: str) -> tuple[list[NodeDef], str]:
    """Returns the nodes that undo `sending_nodes` in a segment, and a reference to the scalar."""
    nodes = [
        NodeDef(name=f"{name}/scalar", op="Squeeze", input=[argument], attr={"T": _INT64}),
        NodeDef(
            name=name,
            op="Cast",
            input=[f"{name}/scalar:output:0"],
            attr={"SrcT": _INT64, "DstT": _INT32},
        ),
    ]
    return nodes, f"{name}:y:0"


def _constant(name: str, value: object, device: str) -> NodeDef:
    attributes = {"dtype": _INT64, "value": AttrValue(tensor=value)}
    return NodeDef(name=name, op="Const", device=device, attr=attributes)

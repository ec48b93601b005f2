"""Rules for operations that parse records.

`DecodeRaw` has none: the length of its results depends on the first record.
"""

import tensorflow as tf

from tfdist.spmd.operands import Operands, UnknownError
from tfdist.spmd.rules.registry import labels, leading, rule
from tfdist.spmd.signature import Signature


@rule("DecodeCSV")
def _decode_csv(op: Operands) -> Signature:
    axes = labels(op.rank())
    return Signature([axes], [axes] * len(op.op.outputs))


@rule("DecodePaddedRaw")
def _decode_padded(op: Operands) -> Signature:
    return Signature([labels(op.rank())], [leading(op.rank(), op.rank() + 1)])


@rule("ParseExampleV2")
def _parse_examples(op: Operands) -> Signature:
    if op.rank() != 1 or op.attr("sparse_types") or op.attr("ragged_value_types"):
        raise UnknownError
    shapes = [tf.TensorShape(shape) for shape in op.attr("dense_shapes")]
    # Features of unknown length are padded to the longest of the batch.
    if not all(shape.is_fully_defined() for shape in shapes):
        raise UnknownError
    names = [] if op.shape(1) == (0,) else [0]
    return Signature([[0], names], [leading(1, 1 + shape.rank) for shape in shapes])

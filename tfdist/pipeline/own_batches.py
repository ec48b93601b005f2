"""Joins the per-rank data of a pipeline's ranks into one batch."""

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import UnsupportedError
from tfdist.pipeline.stage_ranks import StageRanks


def join_batches(batch: object, owners: StageRanks, group: ProcessGroup) -> object:
    """Concatenates what the ranks of this pipeline have read; all ranks must call it.

    Only the first rank's values are trained on, and it passes its labels on. So if it alone reads,
    the others get zeros.
    """
    parts = tf.nest.flatten(batch)
    tensors = [each for each in parts if each is not None]
    if others := [
        each for each in tensors if not (isinstance(each, tf.Tensor) and each.shape.rank)
    ]:
        message = (
            "In a pipeline over ranks, per-rank data must be dense and batched: convert it, or "
            "use AutoShardPolicy.AUTO."
        )
        raise UnsupportedError(message, component=tf.type_spec_from_value(others[0]))
    table = group.all_gather_stacked(np.concatenate([each.shape.as_list() for each in tensors]))
    columns = np.split(table, np.cumsum([each.shape.rank for each in tensors])[:-1], 1)
    with tf.device("CPU:0"):
        joined = iter(
            [_join(tensor, shapes, owners) for tensor, shapes in zip(tensors, columns, strict=True)]
        )
    return tf.nest.pack_sequence_as(
        batch, [None if each is None else next(joined) for each in parts]
    )


def _join(tensor: tf.Tensor, shapes: np.ndarray, owners: StageRanks) -> tf.Tensor:
    """One component, given its shape on each rank."""
    for ranks in owners.pipelines:
        if (
            len(
                found := {tuple(sample) for count, *sample in shapes[list(ranks)].tolist() if count}
            )
            > 1
        ):
            message = (
                "The ranks of a pipeline join their batches: pad samples to one shape, or give "
                "data to its first rank only."
            )
            raise UnsupportedError(message, sample_shapes=sorted(found), ranks=ranks)
    own = shapes[list(owners.pipelines[owners.pipeline])]
    if own[1:, 0].any():
        return tf.concat([each for each in _all_gather(tensor, owners.along) if len(each)], 0)
    if not own[0, 0]:  # an empty batch has 0 for each unknown length, which a layer may refuse
        return tf.zeros([0, *shapes[shapes[:, 0].argmax(), 1:].tolist()], tensor.dtype)
    return tf.zeros(own[0], tensor.dtype) if owners.place else tensor


def _all_gather(tensor: tf.Tensor, ranks: Subgroup) -> list[tf.Tensor]:
    """Serialized, since lengths differ and the dtype may be string."""
    data = tf.io.decode_raw(tf.io.serialize_tensor(tensor), tf.uint8)
    lengths = np.array(ranks.all_gather(tf.shape(data), "tfdist.stage.lengths"))
    padded = tf.pad(data, [[0, lengths.max() - len(data)]])
    rows = np.asarray(ranks.all_gather(padded, "tfdist.stage.batches")).reshape(ranks.size, -1)
    return [
        tf.io.parse_tensor(row[:length].tobytes(), tensor.dtype)
        for row, length in zip(rows, lengths, strict=True)
    ]

"""Joins the per-rank data of a pipeline's ranks into one batch."""

import numpy as np
import tensorflow as tf

from tfdist.comm.named_subgroup import NamedSubgroup
from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import UnsupportedError
from tfdist.pipeline.stage_ranks import StageRanks


def join_batches(batch: object, owners: StageRanks, group: ProcessGroup) -> object:
    """Concatenates what the ranks of this pipeline have read; all ranks must call it.

    Only the batch on the pipeline's first rank is trained on, and that rank passes its labels on.
    So if no other rank of the pipeline has read samples, those ranks get zeros of the same shape.
    """
    parts = tf.nest.flatten(batch)
    tensors = [part for part in parts if part is not None]
    others = [part for part in tensors if not (isinstance(part, tf.Tensor) and part.shape.rank)]
    if others:
        message = (
            "In a pipeline over ranks, per-rank data must be dense and batched: convert it, or "
            "use AutoShardPolicy.AUTO."
        )
        raise UnsupportedError(message, component=tf.type_spec_from_value(others[0]))
    table = group.all_gather_stacked(np.concatenate([part.shape.as_list() for part in tensors]))
    columns = np.split(table, np.cumsum([part.shape.rank for part in tensors])[:-1], 1)
    with tf.device("CPU:0"):
        joined = iter(
            [_join(tensor, shapes, owners) for tensor, shapes in zip(tensors, columns, strict=True)]
        )
    return tf.nest.pack_sequence_as(
        batch, [None if part is None else next(joined) for part in parts]
    )


def _join(tensor: tf.Tensor, shapes: np.ndarray, owners: StageRanks) -> tf.Tensor:
    """Joins one tensor of the batch over this pipeline's ranks, given its shape on each rank."""
    for ranks in owners.pipelines:
        sample_shapes = {tuple(sample) for count, *sample in shapes[list(ranks)].tolist() if count}
        if len(sample_shapes) > 1:
            message = (
                "The ranks of a pipeline join their batches: pad samples to one shape, or give "
                "data to its first rank only."
            )
            raise UnsupportedError(message, sample_shapes=sorted(sample_shapes), ranks=ranks)
    own = shapes[list(owners.pipelines[owners.pipeline])]
    if own[1:, 0].any():
        return tf.concat([part for part in _all_gather(tensor, owners.along) if len(part)], 0)
    if not own[0, 0]:  # an empty batch has 0 for each unknown length, which a layer may refuse
        return tf.zeros([0, *shapes[shapes[:, 0].argmax(), 1:].tolist()], tensor.dtype)
    return tf.zeros(own[0], tensor.dtype) if owners.group_rank else tensor


def _all_gather(tensor: tf.Tensor, ranks: NamedSubgroup) -> list[tf.Tensor]:
    """All-gathers a tensor in serialized form, since lengths differ and it may hold strings."""
    data = tf.io.decode_raw(tf.io.serialize_tensor(tensor), tf.uint8)
    by_rank = ranks.all_gather_uneven(data)
    return [tf.io.parse_tensor(part.numpy().tobytes(), tensor.dtype) for part in by_rank]

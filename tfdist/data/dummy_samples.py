"""The dummy sample on which a replica computes when its shard is empty.

Many kernels fail on a batch of no samples, and others on invented values, such as a sequence that
is all padding. So the dummy is a copy of another replica's sample wherever one can be had.
`tfdist.step.empty_shards` discards what is computed from it.
"""

import base64
import functools
import weakref
from collections.abc import Iterator, Sequence
from typing import TypeVar

import numpy as np
import tensorflow as tf
from tensorflow.core.framework.tensor_pb2 import TensorProto

from tfdist.comm.gather import Samples
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.batches import count_samples, first_rows, is_batched
from tfdist.xla.scopes import outside_xla

_Batch = TypeVar("_Batch")


class DummySamples:
    """Passes a sample from a replica that has one to those that have none.

    The sample travels through host memory and the control plane, and only in the steps that need
    it.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._sample: list[np.ndarray] = []
        self._model: weakref.ref[object] | None = None

    def lacks_sample(self, model: object, shard: object) -> tf.Tensor:
        """Returns whether no dummy is stored that could stand in for this model's shards."""
        model_ref = weakref.ref(model)
        num_tensors = len(tf.nest.flatten(_batched(shard), expand_composites=True))

        def check() -> np.ndarray:
            if self._model != model_ref:  # another model's sample may be invalid for this one
                self._model = model_ref
                self._sample = []
            return np.array(len(self._sample) != num_tensors)

        return tf.ensure_shape(tf.numpy_function(check, [], tf.bool), [])

    def broadcast(
        self,
        shard: object,
        device: str,
        *,
        to_ranks: tf.Tensor | bool,
        to_devices: tf.Tensor | bool = False,
    ) -> tf.Tensor:
        """Stores the shard's first sample as the dummy; returns a tensor that `fill` waits for.

        If `to_ranks` is true, this is a collective: every rank must call it.

        Args:
            shard: The shard of this rank's first replica, which may be empty.
            device: The device that holds the shard.
            to_ranks: Whether all ranks take the sample of the first rank that has one. It must be
                equal on all ranks.
            to_devices: Whether another replica of this rank needs the sample.
        """
        # Count on the device: counting on the host would copy the shard there.
        with outside_xla(), tf.device(device):
            count = count_samples(shard)
        with outside_xla(), tf.device("CPU:0"):
            is_needed = tf.logical_or(to_ranks, to_devices)
            num_samples = tf.minimum(count, tf.cast(is_needed, tf.int64))
            sample = []
            for component in _batched(shard):
                with tf.device(device if _is_on_gpu(component, device) else "CPU:0"):
                    sample.append(first_rows(component, num_samples))
            arguments = [to_ranks, num_samples, *tf.nest.flatten(sample, expand_composites=True)]
            return self._group.between_collectives(
                lambda: tf.cond(
                    is_needed,
                    lambda: tf.numpy_function(self._store, arguments, tf.bool),
                    lambda: tf.constant(False),
                )
            )

    def _store(
        self, to_ranks: np.ndarray, num_samples: np.ndarray, *arrays: np.ndarray
    ) -> np.ndarray:
        """Stores the dummy. With `to_ranks` this is a collective: every rank must call it."""
        sample = [np.array(array) for array in arrays] if num_samples else []
        if to_ranks:
            encoded = self._group.first_text(
                _encode(sample), "share a sample with replicas that have none"
            )
            sample = _decode(encoded)
        if sample:  # otherwise keep the sample that the per-rank iterator has stored
            self._sample = sample
        return np.array(True)

    def fill(
        self,
        shard: _Batch,
        device: str,
        is_empty: tf.Tensor,
        received: tf.Tensor,
        *,
        may_invent: bool,
    ) -> _Batch:
        """Returns the shard, or the dummy if the shard is empty.

        If no sample of the right shape was received, the shard stays empty. With `may_invent`, it
        gets a dummy filled with ones instead; `is_numeric` must then hold for the shard.
        """
        components = _batched(shard)
        is_static = components[0].shape[0] == 0
        # A shard on a GPU stays there: the host decides only on the zero or one rows to append to
        # it.
        appends = [_is_on_gpu(component, device) and not is_static for component in components]
        with outside_xla():
            with tf.device(device):
                on_host = [
                    first_rows(part, 0) if append else part
                    for part, append in zip(components, appends, strict=True)
                ]
            with tf.device("CPU:0"):
                static_size = 1 if is_static and may_invent else None
                dummy = functools.partial(self._dummy, on_host, received, static_size, may_invent)
                chosen = dummy() if is_static else tf.cond(is_empty, dummy, lambda: on_host)
            with tf.device(device):
                triples = zip(components, chosen, appends, strict=True)
                filled = iter(
                    [_append(own, new) if append else new for own, new, append in triples]
                )
        return tf.nest.map_structure(
            lambda component: next(filled) if is_batched(component) else component, shard
        )

    def _dummy(
        self, empty: list[Samples], received: tf.Tensor, static_size: int | None, may_invent: bool
    ) -> list[Samples]:
        tensors = tf.nest.flatten(empty, expand_composites=True)
        load = functools.partial(self._load, may_invent)
        # Not stateful, or a replica that has samples would wait for the step's barrier.
        loaded = tf.nest.flatten(
            tf.numpy_function(
                load, [received, *tensors], [tensor.dtype for tensor in tensors], stateful=False
            )
        )
        for new, old in zip(loaded, tensors, strict=True):
            if old.shape.rank:
                new.set_shape([static_size, *(length or None for length in old.shape[1:])])
        remaining = iter(loaded)
        return [_rebuild(component, remaining) for component in empty]

    def _load(self, may_invent: bool, received: np.ndarray, *empty: np.ndarray) -> list[np.ndarray]:
        if len(self._sample) == len(empty) and all(map(_fits, self._sample, empty)):
            return [array.copy() for array in self._sample]
        if may_invent:  # zeros would mean padding, or a length of 0
            return [
                np.ones([1, *(length or 1 for length in array.shape[1:])], array.dtype)
                for array in empty
            ]
        return [array.copy() for array in empty]


def is_numeric(batch: object) -> bool:
    """Returns whether all samples of a batch are dense tensors of numbers or booleans."""
    return all(
        isinstance(part, tf.Tensor) and (part.dtype.is_numeric or part.dtype.is_bool)
        for part in _batched(batch)
    )


def can_copy(batch: object) -> bool:
    """Returns whether a batch has batched components, all of which NumPy can hold.

    Variants and extension types cannot be copied.
    """
    for component in tf.nest.flatten(batch):
        is_composite = isinstance(component, tf.__internal__.CompositeTensor)
        if is_composite and not isinstance(component, Samples | tf.experimental.Optional):
            return False
    components = _batched(batch)
    return bool(components) and all(component.dtype.is_numpy_compatible for component in components)


def _batched(batch: object) -> list[Samples]:
    return [component for component in tf.nest.flatten(batch) if is_batched(component)]


def _is_on_gpu(component: Samples, device: str) -> bool:
    """Returns whether a component is in GPU memory; TensorFlow keeps int32 on the host."""
    return "GPU" in device and is_numeric(component) and component.dtype != tf.int32


def _append(shard: tf.Tensor, samples: tf.Tensor) -> tf.Tensor:
    """Appends samples to a shard.

    An empty shard of per-rank data has length 0 on each dynamic axis, so it is first reshaped to
    the lengths of `samples`.
    """
    shape = shard.shape
    if not shape[1:].is_fully_defined():
        shard = tf.reshape(shard, tf.concat([tf.shape(shard)[:1], tf.shape(samples)[1:]], 0))
    joined = tf.concat([shard, samples], 0)
    if shape.rank:
        joined.set_shape([None, *shape[1:]])
    return joined


def _rebuild(like: Samples, tensors: Iterator[tf.Tensor]) -> Samples:
    """Builds a component from the next flat tensors, shaped as `like` except for the batch size."""
    if isinstance(like, tf.Tensor):
        return next(tensors)
    shape = [None, *(length or None for length in like.shape[1:])] if like.shape.rank else None
    if isinstance(like, tf.SparseTensor):
        spec = tf.SparseTensorSpec(shape, like.dtype)
    else:
        spec = tf.RaggedTensorSpec(shape, like.dtype, like.ragged_rank, like.row_splits.dtype)
    parts = [
        tf.ensure_shape(next(tensors), part.shape)
        for part in tf.nest.flatten(spec, expand_composites=True)
    ]
    return tf.nest.pack_sequence_as(spec, parts, expand_composites=True)


def _fits(sample: np.ndarray, empty: np.ndarray) -> bool:
    if sample.dtype != empty.dtype or sample.ndim != empty.ndim:
        return False
    return all(
        wanted in (0, length)
        for length, wanted in zip(sample.shape[1:], empty.shape[1:], strict=True)
    )


def _encode(arrays: Sequence[np.ndarray]) -> str:
    return " ".join(
        base64.b64encode(tf.make_tensor_proto(array).SerializeToString()).decode()
        for array in arrays
    )


def _decode(text: str) -> list[np.ndarray]:
    return [
        tf.make_ndarray(TensorProto.FromString(base64.b64decode(encoded)))
        for encoded in text.split()
    ]

"""Packs a bucket into one flat array, and unpacks it."""

import contextlib
import functools
import itertools
import math
from collections.abc import Callable, Sequence

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.p2p.buffer_pool import aligned_offsets, BufferPool
from tfdist.comm.reducers.base import sum_copies
from tfdist.comm.tensors import Copies, host_variable, size_bytes, variable_on
from tfdist.errors import InvalidArgumentError
from tfdist.xla.scopes import is_compiled, is_compiled_for_gpus, outside_xla

ALIGNED_ELEMENTS = 16
"""Each rank's part of a bucket is a multiple of this, as compressors require."""
_SMALL_BYTES = 2**17
"""Handing a tensor to Python takes as long as copying this much."""


class Packer:
    """A packer that sums a bucket's copies into one buffer, padded to a `multiple`.

    ```
    copies  --add-->  pooled buffer, value after value  ...  views, which TensorFlow does not copy
    ```

    On the host this is faster than adding each large value separately: the buffer is warm, and is
    not copied again. TensorFlow concatenates the values instead if they are small, belong to a
    compiled step on GPUs, or stay on a `device`.
    """

    def __init__(self, multiple: int = 1, *, device: str = "") -> None:
        self._on_device = bool(device)
        self._multiple = multiple
        self._pool = BufferPool()
        self._no_constant = host_variable(0, tf.int32)
        # A copy from the host would wait for the GPU.
        self._zero = variable_on(device, 0.0, tf.float32) if device else self._no_constant

    def pack(self, values: list[Copies]) -> tf.Tensor:
        """Adds the copies of all values into one flat tensor, which may be overwritten."""
        if _is_fused(values) or (self._on_device and _have_shapes(values)):
            return self._concatenate(values)
        packed = self.pack_then(lambda array: array, values, values[0][0].dtype)(None)
        lengths = [copies[0].shape.num_elements() for copies in values]
        if None in lengths:
            packed.set_shape([None])
        else:
            packed.set_shape([self._offsets(lengths, packed.dtype.size)[-1]])
        return packed

    def pack_then(
        self, function: Callable[[np.ndarray], object], values: list[Copies], dtype: tf.DType
    ) -> Callable[[str | None], tf.Tensor]:
        """Prepares a host call that packs the values and applies `function` to the array.

        Returns a function that makes this call, and returns the result of `function` as a tensor of
        `dtype`. If the returned function is given the name of a collective, the call is stateful.
        If it is given None, the call does not wait for earlier messages.
        """
        if len(set(map(len, values))) > 1:
            raise InvalidArgumentError(
                "Each value of a bucket needs one copy for each device.",
                copies=list(map(len, values)),
            )
        if _is_fused(values):
            call = function
            inputs = [self._concatenate(values)]
        else:
            if any("GPU" in copy.device for copy in itertools.chain(*values)):
                # A GPU adds its copies faster than the host gets them.
                values = [[total] for total in sum_copies(values)]
            # The variable prevents constant folding: the result is overwritten.
            with outside_xla():
                inputs = [self._no_constant.read_value(), *itertools.chain(*values)]
            call = functools.partial(self._pack, function, len(values[0]))

        def run(name: str | None) -> tf.Tensor:
            with outside_xla():
                return tf.numpy_function(
                    call, inputs, dtype, stateful=name is not None, name=name or "tfdist_pack"
                )

        return run

    def _concatenate(self, values: list[Copies]) -> tf.Tensor:
        """Packs with TensorFlow operations."""
        first = values[0][0]
        lengths = [copies[0].shape.num_elements() for copies in values]
        offsets = self._offsets(lengths, first.dtype.size)
        gaps = [
            end - start - length
            for start, end, length in zip(offsets, offsets[1:], lengths, strict=False)
        ]
        flat = []
        # In a compiled step, packing belongs to the segment of its values, so clear the control
        # dependencies on earlier messages.
        with tf.control_dependencies(None if is_compiled() else []):
            with contextlib.nullcontext() if self._on_device else outside_xla():
                zero = tf.cast(self._zero.read_value(), first.dtype)
            for copies in zip(*values, strict=True):
                with tf.device(copies[0].device):
                    parts = [tf.reshape(copy, [-1]) for copy in copies]
                    # Neither a constant nor an input itself, since the result is overwritten.
                    parts[-1] += zero
                    padded = []
                    for part, gap in zip(parts, gaps, strict=True):
                        padded.append(part)
                        if gap:
                            padded.append(tf.zeros([gap], first.dtype))
                    flat.append(concatenate(padded))
            return sum_copies([flat])[0]

    def _pack(
        self,
        function: Callable[[np.ndarray], object],
        count: int,
        no_constant: np.ndarray,
        *arrays: np.ndarray,
    ) -> object:
        del no_constant
        firsts = arrays[::count]
        offsets = self._offsets([array.size for array in firsts], firsts[0].itemsize)
        packed = self._pool.take(offsets[-1], firsts[0].dtype)
        for index, first in enumerate(firsts):
            start = offsets[index]
            end = offsets[index + 1]
            view = packed[start : start + first.size].reshape(first.shape)
            _add_up(arrays[index * count : (index + 1) * count], view)
            packed[start + first.size : end] = 0
        return function(packed)

    def _offsets(self, lengths: list[int], itemsize: int) -> list[int]:
        *starts, end = aligned_offsets(lengths, itemsize)
        return [*starts, -(-end // self._multiple) * self._multiple]


def unpack(total: tf.Tensor, like: list[tf.Tensor], *, on_device: bool = False) -> list[tf.Tensor]:
    """Returns views of the packed sums, in the shapes of some tensors."""
    if _are_static([like]) or (on_device and _have_shapes([like])):  # an aligned slice is no copy
        lengths = [tensor.shape.num_elements() for tensor in like]
        parts = zip(aligned_offsets(lengths, total.dtype.size), lengths, like, strict=False)
        return [
            tf.reshape(tf.slice(total, [start], [length]), tensor.shape)
            for start, length, tensor in parts
        ]
    shapes = [tuple(tensor.shape) if tensor.shape.is_fully_defined() else None for tensor in like]
    unknown = [
        tf.shape(tensor) for tensor, shape in zip(like, shapes, strict=True) if shape is None
    ]

    def views_of(array: np.ndarray, *others: np.ndarray) -> list[np.ndarray]:
        rest = iter(others)
        all_shapes = [tuple(next(rest)) if shape is None else shape for shape in shapes]
        offsets = aligned_offsets([math.prod(shape) for shape in all_shapes], array.itemsize)
        return [
            array[start : start + math.prod(shape)].reshape(shape)
            for start, shape in zip(offsets, all_shapes, strict=False)
        ]

    dtypes = [total.dtype] * len(like)
    with outside_xla():
        views = tf.nest.flatten(
            tf.numpy_function(
                views_of, [total, *unknown], dtypes, stateful=False, name="tfdist_unpack"
            )
        )
    for view, tensor in zip(views, like, strict=True):
        view.set_shape(tensor.shape)
    return views


def concatenate(parts: Sequence[tf.Tensor], axis: int = 0) -> tf.Tensor:
    """Concatenates the parts of a message; on CPUs, outside of XLA.

    XLA fuses a concatenation with what computes its parts. On a GPU that saves kernel launches. On
    a CPU it gives one loop that branches for each element, and can take longer than the step.
    """
    if not is_compiled_for_gpus():
        with outside_xla():
            return tf.concat(parts, axis)
    return tf.concat(parts, axis)


def join(tensors: Sequence[tf.Tensor]) -> tf.Tensor:
    """Flattens and concatenates tensors of one dtype on their device.

    Use it for small tensors, and those that must not be copied to the host.
    """
    return concatenate([tf.reshape(tensor, [-1]) for tensor in tensors])


def split(total: tf.Tensor, like: Sequence[tf.Tensor]) -> list[tf.Tensor]:
    """Undoes `join`, given tensors of the original shapes."""
    shapes = [
        tensor.shape if tensor.shape.is_fully_defined() else tf.shape(tensor) for tensor in like
    ]
    sizes = [
        tensor.shape.num_elements() if tensor.shape.is_fully_defined() else tf.size(tensor)
        for tensor in like
    ]
    parts = tf.split(total, sizes)
    return [tf.reshape(part, shape) for part, shape in zip(parts, shapes, strict=True)]


def _is_fused(values: list[Copies]) -> bool:
    """Returns whether the values are packed by TensorFlow's operations rather than by NumPy."""
    are_small = sum(size_bytes(copies[0]) for copies in values) <= _SMALL_BYTES * len(values)
    return _are_static(values) and (is_compiled_for_gpus() or are_small)


def _are_static(values: list[Copies]) -> bool:
    return not tf.executing_eagerly() and _have_shapes(values)


def _have_shapes(values: list[Copies]) -> bool:
    return all(copy.shape.is_fully_defined() for copies in values for copy in copies)


def _add_up(copies: Sequence[np.ndarray], out: np.ndarray) -> None:
    if len(copies) == 1:
        out[...] = copies[0]
        return
    with np.errstate(all="ignore"):  # the user sees infinity and NaN in the sum
        np.add(copies[0], copies[1], out=out)
        for copy in copies[2:]:
            np.add(out, copy, out=out)

"""Keeps the tensor collectives of TensorFlow and Horovod within `limits.MAX_ELEMENTS`."""

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist.comm.backends import limits
from tfdist.comm.tensors import lengths_of, shape_on_host
from tfdist.errors import InvalidArgumentError
from tfdist.xla.scopes import outside_xla

_TOO_LONG = (
    "A collective on tensors of varying length must stay below 2^31 elements, where TensorFlow's "
    "all-gather counts the longest tensor once for each rank. Use a smaller batch, or static "
    "shapes and dense gradients, or TFDIST_COLLECTIVES=host with the MPI or TCP backend."
)


def run_in_parts(
    collective: Callable[[Sequence[tf.Tensor], str], list[tf.Tensor]],
    tensors: Sequence[tf.Tensor],
    name: str,
    *,
    input_shards: int = 1,
    output_shards: int = 1,
) -> list[tf.Tensor]:
    """Runs a collective, as several shorter ones if it would pass the limit.

    This is a collective: every rank of its group must call it, with tensors of one shape. A length
    that is unknown while tracing cannot be split, and is checked by `check_length` instead.

    Args:
        collective: Takes one tensor for each local device, and a name.
        tensors: The input on each local device.
        name: The same on all ranks.
        input_shards: The group's size if the input has a shard for each member, as in a
            reduce-scatter or an all-to-all.
        output_shards: The group's size if the result has a shard for each member, as in an
            all-gather or an all-to-all.
    """
    num_shards = max(input_shards, output_shards)
    length = tensors[0].shape.num_elements()
    if length is None:
        growth = num_shards // input_shards
        return collective([check_length(tensor, growth) for tensor in tensors], name)
    shard_length = length // input_shards
    part_length = limits.MAX_ELEMENTS // num_shards
    if shard_length <= part_length:
        return collective(tensors, name)

    results = []
    for number, start in enumerate(range(0, shard_length, part_length)):
        count = min(part_length, shard_length - start)
        parts = [_slice_shards(tensor, input_shards, start, count) for tensor in tensors]
        results.append(collective(parts, f"{name}.part{number}"))

    num_rows, *row_shape = tensors[0].shape
    shape = [num_rows * output_shards // input_shards, *row_shape]
    return [_join_shards(parts, output_shards, shape) for parts in zip(*results, strict=True)]


def check_length(tensor: tf.Tensor, growth: int) -> tf.Tensor:
    """Returns the tensor, after checking that `growth` times its length is within the limit.

    Raises:
        InvalidArgumentError: If the limit is exceeded. For a dynamic shape, TensorFlow's error of
            this name is raised instead, when the graph runs.
    """
    max_length = limits.MAX_ELEMENTS // growth
    length = tensor.shape.num_elements()
    if length is not None:
        if length > max_length:
            raise InvalidArgumentError(_TOO_LONG, elements=length, ranks=growth)
        return tensor

    with outside_xla():
        shape = shape_on_host(tensor)
        with tf.device("CPU:0"):
            length = tf.reduce_prod(shape)
    return _check_at_run_time(tensor, length, max_length)


def all_gather_within_limit(
    all_gather: Callable[[tf.Tensor, str], tf.Tensor],
    hide_constant: Callable[[tf.Tensor], tf.Tensor],
    tensor: tf.Tensor,
    name: str,
    num_ranks: int,
) -> tf.Tensor:
    """Runs an all-gather without padding; all ranks raise if its result would pass the limit.

    This is a collective: every rank must call it. Unless `with_lengths` has noted the lengths, they
    are gathered beside the tensor. `hide_constant` protects a value from constant folding.
    """
    lengths = lengths_of(tensor)
    if lengths is not None:
        return all_gather(_check_noted_lengths(tensor, lengths, num_ranks), name)

    with outside_xla():
        with tf.device(tensor.device):
            shape = tf.shape(tensor, tf.int64)
        with tf.device("CPU:0"):
            length = hide_constant(tf.reduce_prod(shape))
            total = tf.reduce_sum(all_gather(length[None], f"{name}.lengths"))
            # Only a rank with more than its share waits for the total, so the usual gather takes no
            # second round trip. If the total is too long, these ranks send nothing.
            may_send = tf.cond(
                length <= limits.MAX_ELEMENTS // num_ranks,
                lambda: tf.constant(True),
                lambda: total <= limits.MAX_ELEMENTS,
            )
            num_rows = shape[:1] * tf.cast(may_send, tf.int64)
        with tf.device(tensor.device):
            sent = tf.strided_slice(tensor, _int64(0), num_rows, _int64(1))
    gathered = all_gather(sent, name)
    # A rank that raised earlier would leave the others waiting in the gather.
    with tf.control_dependencies([gathered]):
        return _check_at_run_time(gathered, total, limits.MAX_ELEMENTS)


def _check_noted_lengths(tensor: tf.Tensor, lengths: tf.Tensor, num_ranks: int) -> tf.Tensor:
    if lengths.shape.rank == 0:
        return check_length(tensor, num_ranks)

    with outside_xla():
        shape = shape_on_host(tensor)
        with tf.device("CPU:0"):
            num_rows = tf.reduce_sum(tf.cast(lengths, tf.int64))
            length = num_rows * tf.reduce_prod(shape[1:])
    return _check_at_run_time(tensor, length, limits.MAX_ELEMENTS)


def _check_at_run_time(tensor: tf.Tensor, length: tf.Tensor, max_length: int) -> tf.Tensor:
    """Returns the tensor after an operation that fails if `length` exceeds `max_length`."""
    graph = tf.compat.v1.get_default_graph()
    with outside_xla():
        with tf.device("CPU:0"):
            # Parsing fails with the message as its error. An assertion is stateful, and would make
            # this collective wait for all earlier ones.
            text = tf.where(length <= max_length, "0", _TOO_LONG)
            with graph._attr_scope({"_grappler_do_not_remove": tf.compat.v1.AttrValue(b=True)}):
                check = tf.strings.to_number(text)
        with tf.device(tensor.device), tf.control_dependencies([check]):
            return tf.identity(tensor)


def _slice_shards(tensor: tf.Tensor, num_shards: int, start: int, count: int) -> tf.Tensor:
    """Returns `count` elements of each shard, as one flat tensor."""
    with outside_xla(), tf.device(tensor.device):
        shards = tf.reshape(tensor, _int64(num_shards, -1))
        return tf.reshape(tf.slice(shards, _int64(0, start), _int64(num_shards, count)), [-1])


def _join_shards(parts: Sequence[tf.Tensor], num_shards: int, shape: list[int]) -> tf.Tensor:
    """Concatenates flat tensors shard by shard."""
    with outside_xla(), tf.device(parts[0].device):
        columns = [tf.reshape(part, [num_shards, -1]) for part in parts]
        return tf.reshape(tf.concat(columns, 1), _int64(*shape))


def _int64(*values: int) -> tf.Tensor:
    return tf.constant(values, tf.int64)

"""Replaces an unseeded random operation by its stateless form, seeded by the key of a pass.

An operation's seeds are fixed when it is traced, and each iterator restarts its stream. Without
seeds it draws different numbers on each rank, and with seeds it repeats its numbers in each epoch.
The replacement does neither, since its seed is

```
(the key of this iterator's pass, the next number of a seeded stream)
```

The keys are in a lookup table, with one slot for each function. Functions find the table by its
name, so unlike a variable it need not be passed to nested functions. In any process that the
dataset is sent to, the table is created empty.
"""

from collections.abc import Callable, Sequence

import tensorflow as tf
from tensorflow.core.framework.function_pb2 import FunctionDef
from tensorflow.core.framework.node_def_pb2 import NodeDef
from tensorflow.python.framework import op_def_registry

_TABLE = "tfdist_pass_keys"
_PHILOX = 1
_SEEDS = ("seed", "seed2")
_Draw = Callable[..., object]
"""Takes the node, a seed and the node's inputs."""


def read_key(slot: int) -> tf.Tensor:
    """Returns the key of the next pass over the function that owns a slot of the table."""
    return _find(_table(_TABLE), slot, tf.constant(0, tf.int64))


def write_key(slot: int | Sequence[int], key: int | Sequence[int] | tf.Tensor) -> None:
    """Sets the key of one or more slots. Iterators that have already drawn keep their keys."""
    _insert(_table(_TABLE), slot, tf.convert_to_tensor(key, tf.int64))


def stateless_form(node: NodeDef, slot: int, number: int) -> FunctionDef | None:
    """Returns a stateless function that can replace an unseeded random operation.

    Returns None for any other node, and for an operation that has no stateless form, such as a
    candidate sampler. `number` distinguishes the random operations of one function. As a side
    effect, a `While` node is made to run its iterations one at a time.
    """
    if node.op == "While":  # parallel iterations would draw in any order
        node.attr["parallel_iterations"].i = 1
    if not _is_unseeded(node) or lacks_stateless_form(node):
        return None
    signature = op_def_registry.get(node.op)
    for attribute in signature.attr:  # a function's definition may omit defaults
        if attribute.name not in node.attr:
            node.attr[attribute.name].CopyFrom(attribute.default_value)
    dtypes = [
        argument.type or node.attr[argument.type_attr].type for argument in signature.input_arg
    ]

    def stateless_draw(*inputs: tf.Tensor) -> object:
        return _STATELESS[node.op](node, _next_seed(slot, number), *inputs)

    specs = [tf.TensorSpec(None, tf.as_dtype(dtype)) for dtype in dtypes]
    traced = tf.function(stateless_draw, autograph=False).get_concrete_function(*specs)
    definition = FunctionDef()
    definition.CopyFrom(traced.function_def)
    # Other nodes refer to an output by its name.
    for own, original in zip(definition.signature.output_arg, signature.output_arg, strict=True):
        definition.ret[original.name] = definition.ret.pop(own.name)
        own.name = original.name
    return definition


def lacks_stateless_form(node: NodeDef) -> bool:
    """Returns whether an operation is unseeded and has no stateless replacement.

    Such an operation draws different numbers on each rank.
    """
    return _is_unseeded(node) and node.op not in _STATELESS


def _is_unseeded(node: NodeDef) -> bool:
    signature = op_def_registry.get(node.op)  # None for the call of a function
    if signature is None or not signature.is_stateful:
        return False
    has_seeds = any(attribute.name == "seed2" for attribute in signature.attr)
    return has_seeds and not any(name in node.attr and node.attr[name].i for name in _SEEDS)


def _next_seed(slot: int, number: int) -> tf.Tensor:
    # A table without a name belongs to its kernel, and so to one iterator. It keeps the first key
    # that it sees, since validation may set a new key in the middle of a training pass.
    own = _table("")
    key = _find(own, slot, read_key(slot))
    _insert(own, slot, key)
    position = tf.raw_ops.RandomUniformInt(
        shape=tf.zeros([0], tf.int32),
        minval=tf.constant(0, tf.int64),
        maxval=tf.constant(tf.int64.max, tf.int64),
        seed=1,
        seed2=number,
    )
    return tf.stack([key, position])


def _table(name: str) -> tf.Tensor:
    with tf.device("CPU:0"):
        return tf.raw_ops.MutableHashTableV2(
            key_dtype=tf.int64, value_dtype=tf.int64, shared_name=name
        )


def _find(table: tf.Tensor, slot: int, default: tf.Tensor) -> tf.Tensor:
    with tf.device("CPU:0"):
        keys = tf.constant(slot, tf.int64)
        found = tf.raw_ops.LookupTableFindV2(table_handle=table, keys=keys, default_value=default)
        return tf.reshape(found, [])


def _insert(table: tf.Tensor, slot: int | Sequence[int], value: tf.Tensor) -> None:
    with tf.device("CPU:0"):
        keys = tf.constant(slot, tf.int64)
        tf.raw_ops.LookupTableInsertV2(table_handle=table, keys=keys, values=value)


def _of_shape(stateless: Callable[..., tf.Tensor]) -> _Draw:
    return lambda node, seed, shape: stateless(
        shape=shape, seed=seed, dtype=node.attr["dtype"].type
    )


def _uniform_int(
    node: NodeDef, seed: tf.Tensor, shape: tf.Tensor, low: tf.Tensor, high: tf.Tensor
) -> tf.Tensor:
    return tf.raw_ops.StatelessRandomUniformInt(shape=shape, seed=seed, minval=low, maxval=high)


def _multinomial(node: NodeDef, seed: tf.Tensor, logits: tf.Tensor, count: tf.Tensor) -> tf.Tensor:
    return tf.raw_ops.StatelessMultinomial(
        logits=logits, num_samples=count, seed=seed, output_dtype=node.attr["output_dtype"].type
    )


def _shuffle(node: NodeDef, seed: tf.Tensor, value: tf.Tensor) -> tf.Tensor:
    key, counter = tf.raw_ops.StatelessRandomGetKeyCounter(seed=seed)
    return tf.raw_ops.StatelessShuffle(value=value, key=key, counter=counter, alg=_PHILOX)


def _gamma(node: NodeDef, seed: tf.Tensor, shape: tf.Tensor, alpha: tf.Tensor) -> tf.Tensor:
    return tf.raw_ops.StatelessRandomGammaV2(shape=_for_each(shape, alpha), seed=seed, alpha=alpha)


def _poisson(node: NodeDef, seed: tf.Tensor, shape: tf.Tensor, rate: tf.Tensor) -> tf.Tensor:
    return tf.raw_ops.StatelessRandomPoisson(
        shape=_for_each(shape, rate), seed=seed, lam=rate, dtype=node.attr["dtype"].type
    )


def _for_each(shape: tf.Tensor, parameter: tf.Tensor) -> tf.Tensor:
    """Returns `shape` followed by the shape of `parameter`.

    That is the shape of a stateful op's result: it draws `shape` for each value of the parameter.
    """
    return tf.concat([shape, tf.shape(parameter, shape.dtype)], 0)


def _parameterized_normal(
    node: NodeDef, seed: tf.Tensor, shape: tf.Tensor, *parameters: tf.Tensor
) -> tf.Tensor:
    """Replaces `ParameterizedTruncatedNormal` by its stateless form.

    The stateful op applies its parameters along the first axis, and the stateless op along the
    last. So the numbers are drawn in the reversed shape, and then transposed.
    """
    means, stddevs, minvals, maxvals = (tf.broadcast_to(one, shape[:1]) for one in parameters)
    drawn = tf.raw_ops.StatelessParameterizedTruncatedNormal(
        shape=tf.reverse(shape, [0]),
        seed=seed,
        means=means,
        stddevs=stddevs,
        minvals=minvals,
        maxvals=maxvals,
    )
    return tf.transpose(drawn)


def _bounding_box(
    node: NodeDef, seed: tf.Tensor, size: tf.Tensor, boxes: tf.Tensor, covered: tf.Tensor
) -> tuple[tf.Tensor, ...]:
    return tuple(
        tf.raw_ops.StatelessSampleDistortedBoundingBox(
            image_size=size,
            bounding_boxes=boxes,
            min_object_covered=covered,
            seed=seed,
            aspect_ratio_range=list(node.attr["aspect_ratio_range"].list.f),
            area_range=list(node.attr["area_range"].list.f),
            max_attempts=node.attr["max_attempts"].i,
            use_image_if_no_bounding_boxes=node.attr["use_image_if_no_bounding_boxes"].b,
        )
    )


_STATELESS: dict[str, _Draw] = {
    "RandomUniform": _of_shape(tf.raw_ops.StatelessRandomUniform),
    "RandomStandardNormal": _of_shape(tf.raw_ops.StatelessRandomNormal),
    "TruncatedNormal": _of_shape(tf.raw_ops.StatelessTruncatedNormal),
    "ParameterizedTruncatedNormal": _parameterized_normal,
    "RandomUniformInt": _uniform_int,
    "Multinomial": _multinomial,
    "RandomShuffle": _shuffle,
    "RandomGamma": _gamma,
    "RandomPoissonV2": _poisson,
    "SampleDistortedBoundingBoxV2": _bounding_box,
}

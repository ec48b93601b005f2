"""Each collective on all dtypes and several shapes, with gradients; eagerly and traced."""

import horovod.tensorflow as hvd
import numpy as np
import tensorflow as tf

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
rank = hvd.rank()
NUMBERS = ("uint8", "int8", "int32", "int64", "float16", "float32", "float64")
SHAPES = ((), (3,), (2, 0), (2, 1, 2))
OPS = {
    "Average": hvd.Average,
    "Sum": hvd.Sum,
    "Min": hvd.Min,
    "Max": hvd.Max,
    "Product": hvd.Product,
}


def values(dtype, shape):
    low = 0 if dtype in ("uint8", "bool") else -4
    return tf.constant(np.random.default_rng(rank).uniform(low, 5, shape).round().astype(dtype))


def cases():
    """Yields a name, a function, and its argument."""
    for dtype in (*NUMBERS, "bool"):
        for shape in SHAPES if dtype in ("int32", "float32") else SHAPES[-1:]:
            name = f"{dtype} {shape}"
            yield f"broadcast {name}", lambda x: hvd.broadcast(x, 1), values(dtype, shape)
            if 0 not in shape:
                yield f"allgather {name}", hvd.allgather, values(dtype, (2 * rank, *shape))
            if dtype != "bool":
                yield f"allreduce {name}", hvd.allreduce, values(dtype, shape)
    for dtype in ("int32", "float32", "float64"):
        x = values(dtype, (4,))
        for name, op in OPS.items():
            yield f"{name} {dtype}", lambda x, op=op: hvd.allreduce(x, op=op), x
        yield (
            f"scaled {dtype}",
            lambda x: hvd.allreduce(x, op=hvd.Sum, prescale_factor=2.5, postscale_factor=0.75),
            x,
        )
    x = values("float32", (2, 2)) / 3
    yield "scaled average", lambda x: hvd.allreduce(x, prescale_factor=3, postscale_factor=0.1), x
    yield "rounded to float16", lambda x: hvd.allreduce(x, compression=hvd.Compression.fp16), x
    yield "grouped", lambda x: tf.concat(hvd.grouped_allreduce([x, x[:1] ** 2], op=hvd.Sum), 0), x
    yield "two", lambda x: hvd.allreduce(x[0]) * hvd.allreduce(x[1] ** 2), x
    yield (
        "slices",
        lambda x: tf.convert_to_tensor(
            hvd.allreduce(tf.IndexedSlices(x, tf.constant([0, rank]), tf.constant([3, 2])))
        ),
        x,
    )


def with_gradient(function, x):
    with tf.GradientTape() as tape:
        if x.dtype != tf.float32:
            return [function(x)]
        tape.watch(x)
        y = function(x)
        loss = (rank + 1) * tf.reduce_sum(y**2)
    return [y, tf.convert_to_tensor(tape.gradient(loss, x))]


result = {}
for name, function, x in cases():
    tensors = with_gradient(function, x)
    assert all(tensor.dtype == x.dtype for tensor in tensors)
    result.update(zip((name, f"{name}, gradient"), (tensor.numpy() for tensor in tensors)))
    # Horovod hangs when these cases are traced, so its eager values stand for both.
    if hvd.__name__.startswith("tfdist"):
        signature = [tf.TensorSpec([None] * x.shape.rank, x.dtype)]
        traced = tf.function(lambda x: function(x), input_signature=signature, autograph=False)
        for actual, expected in zip(with_gradient(traced, x), tensors):
            np.testing.assert_allclose(actual, expected, 1e-6, err_msg=name)

variables = [tf.Variable(values("float32", shape), name=f"v{len(shape)}") for shape in SHAPES[:2]]
result["in place"] = np.hstack([*hvd.broadcast_(variables, 1), *(v.numpy() for v in variables)])
result["numbers"] = [
    hvd.size(),
    hvd.local_rank(),
    hvd.local_size(),
    hvd.cross_rank(),
    hvd.cross_size(),
]
result["tensors"] = [
    int(op()) for op in (hvd.rank_op, hvd.size_op, hvd.local_rank_op, hvd.local_size_op)
]

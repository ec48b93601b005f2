"""A function judged to be per-sample gives the same results on a shard; no other is ever judged
so.
"""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist.data.analysis.map_analysis import trace, why_not_per_sample

SAMPLES = 7
RANDOM = np.random.default_rng(0)
IMAGES = tf.constant(RANDOM.integers(0, 256, (SAMPLES, 8, 8, 3)), tf.uint8)
TABLE = tf.constant(RANDOM.normal(size=(SAMPLES, 4)), tf.float32)
SQUARES = tf.constant(RANDOM.normal(size=(SAMPLES, 4, 4)), tf.float32)
LABELS = tf.constant(RANDOM.integers(0, 4, SAMPLES), tf.int32)
WORDS = tf.constant(["1", "22", "3", "4", "22", "1", "7"])
WEIGHTS = tf.constant([0.5, 1.0, 2.0, 3.0])
VARIABLE = tf.Variable(WEIGHTS)
LOOK_UP = tf.lookup.StaticHashTable(tf.lookup.KeyValueTensorInitializer(["1", "22"], [5, 6]), -1)
EXAMPLES = tf.constant(
    [
        tf.train.Example(
            features=tf.train.Features(
                feature={"a": tf.train.Feature(float_list=tf.train.FloatList(value=[row, 1.0]))}
            )
        ).SerializeToString()
        for row in range(SAMPLES)
    ]
)

normalization = keras.layers.Normalization(mean=[1.0, 2.0, 3.0, 4.0], variance=[1.0, 2.0, 3.0, 4.0])
resizing = keras.layers.Resizing(4, 5)
rescaling = keras.layers.Rescaling(1 / 127.5, offset=-1)
strings = keras.layers.StringLookup(vocabulary=["1", "22"])
buckets = keras.layers.Discretization(bin_boundaries=[-0.5, 0.5])


@tf.function
def halved(x):
    return x / 2


def batch_size(x):
    return tf.shape(x)[0]


def chosen(x):
    return x * 2 if VARIABLE[0] > 0 else x


def features(batch, label):
    return {
        "sum": batch["a"] + batch["b"][:, tf.newaxis],
        "b": tf.sqrt(tf.abs(batch["b"])),
    }, tf.one_hot(label, 4)


FINE = {
    "images": (lambda x, y: (tf.cast(x, tf.float32) / 255.0, y), IMAGES, LABELS),
    "standardised": (
        lambda x: (tf.cast(x, tf.float32) - [1.0, 2.0, 3.0]) / tf.constant([[[[4.0, 5.0, 6.0]]]]),
        IMAGES,
    ),
    "one hot": (lambda x, y: (x, tf.one_hot(y, 10)), IMAGES, LABELS),
    "dictionary": (features, {"a": TABLE, "b": TABLE[:, 0]}, LABELS),
    "zeros": (
        lambda x: (
            x,
            tf.zeros((tf.shape(x)[0], 1)),
            tf.fill([batch_size(x)], 3),
            tf.ones_like(x),
            tf.ones(batch_size(x)),
        ),
        TABLE,
    ),
    "tiled": (
        lambda x: (
            tf.tile([[1.0, 2.0]], [batch_size(x), 1])
            + tf.broadcast_to([1.0, 2.0], [batch_size(x), 2])
        ),
        TABLE,
    ),
    "flat": (lambda x: tf.reshape(x, (tf.shape(x)[0], -1)), IMAGES),
    "flat, -1": (lambda x: tf.reshape(x, (-1, 8 * 8 * 3)), IMAGES),
    "flat, shape": (lambda x: tf.reshape(x, tf.concat([tf.shape(x)[:1], [-1]], 0)), IMAGES),
    "flat, dynamic": (
        lambda x: tf.reshape(x, (batch_size(x), tf.shape(x)[1] * tf.shape(x)[2], 3)),
        IMAGES,
    ),
    "channel": (lambda x: tf.expand_dims(x[..., 0], -1), IMAGES),
    "new axes": (
        lambda x: (x[..., tf.newaxis], x[:, tf.newaxis], tf.squeeze(tf.expand_dims(x, 1), [1])),
        TABLE,
    ),
    "slices": (
        lambda x: (x[:, 0], x[..., :3], x[:, ::-1], x[:, 1:-1], tf.slice(x, [0, 1], [-1, 2])),
        TABLE,
    ),
    "crop": (lambda x: tf.image.flip_left_right(tf.image.central_crop(x, 0.5)), IMAGES),
    "padded": (lambda x: tf.pad(x, [[0, 0], [2, 2], [2, 2], [0, 0]]), IMAGES),
    "resized": (
        lambda x: (tf.image.resize(x, [4, 6]), tf.image.resize(x, [16, 16], "nearest")),
        IMAGES,
    ),
    "colours": (
        lambda x: tf.image.adjust_saturation(
            tf.image.adjust_contrast(tf.cast(x, tf.float32) / 255, 1.5), 0.7
        ),
        IMAGES,
    ),
    "hue": (lambda x: tf.image.rgb_to_hsv(tf.cast(x, tf.float32) / 255), IMAGES),
    "converted": (lambda x: tf.image.convert_image_dtype(x, tf.float32), IMAGES),
    "each image": (lambda x: tf.image.per_image_standardization(x), IMAGES),
    "transposed": (lambda x: tf.transpose(x, [0, 3, 1, 2]), IMAGES),
    "reductions": (
        lambda x: (
            tf.reduce_sum(x, 1),
            tf.reduce_max(x, -1),
            x - tf.reduce_mean(x, 1, keepdims=True),
        ),
        TABLE,
    ),
    "along rows": (
        lambda x: (tf.cumsum(x, 1), tf.argmax(x, 1), tf.sort(x), tf.reverse(x, [1])),
        TABLE,
    ),
    "rounded": (
        lambda x: (
            tf.nn.softmax(x),
            tf.math.log1p(tf.abs(x)),
            tf.matmul(x, WEIGHTS[:, tf.newaxis]),
        ),
        TABLE,
    ),
    "joined": (
        lambda x, y: (
            tf.concat([x, x * 2], -1),
            tf.stack([x, x], 1),
            tf.stack([y, y], -1),
            *tf.unstack(x, axis=1),
        ),
        TABLE,
        LABELS,
    ),
    "split": (
        lambda x: (*tf.split(x, 2, axis=1), *tf.split(x, [1, 3], 1), tf.roll(x, 1, 1)),
        TABLE,
    ),
    "class weights": (
        lambda x, y: (x, y, tf.gather(WEIGHTS, tf.argmax(tf.one_hot(y, 4), 1))),
        TABLE,
        LABELS,
    ),
    "weights of a variable": (lambda x, y: (x, tf.gather(VARIABLE, y)), TABLE, LABELS),
    "columns": (
        lambda x, y: (tf.gather(x, [2, 0], axis=1), tf.gather(x, y, batch_dims=1)),
        TABLE,
        LABELS,
    ),
    "choice": (
        lambda x, y: (
            tf.where(x > 0, x, 0.0),
            tf.where(y == 1, 1.0, 0.5),
            tf.clip_by_value(x, -1, 1),
        ),
        TABLE,
        LABELS,
    ),
    "matrix": (
        lambda x: tf.matmul(x, tf.constant([[1.0], [2.0], [4.0], [8.0]])),
        tf.round(TABLE * 8),
    ),
    "matrices": (lambda x: tf.matmul(x, x, transpose_b=True), tf.round(SQUARES * 8)),
    "strings": (
        lambda x: (
            tf.strings.to_number(x),
            tf.strings.length(x),
            tf.strings.lower(x + "A"),
            LOOK_UP.lookup(x),
        ),
        WORDS,
    ),
    "hashes": (
        lambda x: (tf.strings.to_hash_bucket_fast(x, 9), tf.strings.regex_replace(x, "2", "")),
        WORDS,
    ),
    "examples": (
        lambda x: tf.io.parse_example(x, {"a": tf.io.FixedLenFeature([2], tf.float32)}),
        EXAMPLES,
    ),
    "raw": (lambda x: tf.io.decode_raw(x, tf.uint8, fixed_length=2), WORDS),
    "function": (lambda x: halved(x) + 1, TABLE),
    "condition": (chosen, TABLE),
    "scalar": (lambda x, y: x * y, TABLE, tf.constant(3.0)),
    "checked": (
        lambda x: (tf.debugging.assert_less(x, 99.0), tf.ensure_shape(x, [None, 4]))[1],
        TABLE,
    ),
    "as many labels": (
        lambda x, y: (tf.debugging.assert_equal(tf.shape(x)[0], tf.shape(y)[0]), x)[1],
        TABLE,
        LABELS,
    ),
    "Rescaling": (lambda x: rescaling(x), IMAGES),
    "Normalization": (lambda x: normalization(x), TABLE),
    "Resizing": (lambda x: resizing(x), IMAGES),
    "StringLookup": (lambda x: strings(x), WORDS),
    "Discretization": (lambda x: buckets(x), TABLE),
}


def mixed_up(x, y):
    return 0.7 * x + 0.3 * tf.roll(x, 1, 0), y


NOT = {
    "mean": (lambda x: tf.reduce_mean(x), TABLE),
    "mean, negative axis": (lambda x: x - tf.reduce_mean(x, -2), TABLE),
    "centred": (lambda x: x - tf.reduce_mean(x, 0), TABLE),
    "largest": (lambda x: x / tf.reduce_max(x), TABLE),
    "backwards": (lambda x: x[::-1], TABLE),
    "reversed": (lambda x: tf.reverse(x, [0]), TABLE),
    "shuffled": (lambda x: tf.random.shuffle(x), TABLE),
    "stateless noise": (lambda x: x + tf.random.stateless_normal(tf.shape(x), [1, 2]), TABLE),
    "softmax": (lambda x: tf.nn.softmax(x, axis=0), TABLE),
    "softmax of a vector": (lambda x: tf.nn.softmax(x), TABLE[:, 0]),
    "cumsum": (lambda x: tf.cumsum(x), TABLE),
    "other size": (lambda x: tf.reshape(x, (-1, 8)), tf.concat([TABLE, TABLE], 1)[:, :4]),
    "rows of images": (lambda x: tf.reshape(x, (-1, 8, 3)), IMAGES),
    "one row": (lambda x: tf.reshape(x, (1, -1)), TABLE),
    "similarities": (lambda x: tf.matmul(x, tf.transpose(x)), TABLE),
    "covariance": (lambda x: tf.matmul(x, x, transpose_a=True), TABLE),
    "a constant for each row": (lambda x: x + tf.constant(np.ones((SAMPLES, 1), "float32")), TABLE),
    "only a constant": (lambda x: tf.constant(np.ones((SAMPLES, 1), "float32")), TABLE),
    "vectors": (lambda x, y: x + tf.cast(y, tf.float32), TABLE[:4], LABELS[:4]),
    "first row": (lambda x: x[0], TABLE),
    "first rows": (lambda x: x[:2], TABLE),
    "other rows": (lambda x: x[1:], TABLE),
    "every second row": (lambda x: x[::2], TABLE),
    "ellipsis of a vector": (lambda x: x[..., :3], TABLE[:, 0]),
    "half": (lambda x: x[: tf.shape(x)[0] // 2], TABLE),
    "sorted": (lambda x: tf.sort(x, axis=0), TABLE),
    "sorted vector": (lambda x: tf.sort(x), TABLE[:, 0]),
    "mixup": (mixed_up, TABLE, LABELS),
    "doubled": (lambda x: tf.concat([x, x], 0), TABLE),
    "stacked": (lambda x: tf.stack([x, x]), TABLE),
    "list": (lambda x, y: ([x, x], y), TABLE, LABELS),  # `map` stacks it
    "repeated": (lambda x: tf.repeat(x, 2, axis=0), TABLE),
    "tiled": (lambda x: tf.tile(x, [2, 1]), TABLE),
    "squeezed": (lambda x: tf.squeeze(x), TABLE),
    "transposed": (lambda x: tf.transpose(x), TABLE),
    "numbered": (lambda x: (x, tf.range(tf.shape(x)[0])), TABLE),
    "share of the batch": (lambda x: x / tf.cast(tf.shape(x)[0], tf.float32), TABLE),
    "number of rows": (lambda x: (x, tf.shape(x)[0]), TABLE),
    "filtered": (lambda x: tf.boolean_mask(x, x[:, 0] > 0), TABLE),
    "table of the batch": (lambda x, y: tf.gather(x, y), TABLE, LABELS),
    "padded to the longest": (lambda x: tf.strings.bytes_split(x).to_tensor(), WORDS),
    "added rows": (lambda x: tf.pad(x, [[0, 1], [0, 0]]), TABLE),
    "as long as the first": (
        lambda x: tf.io.decode_raw(tf.strings.substr(x, 0, 1), tf.uint8),
        WORDS,
    ),
    "unique": (lambda x: tf.unique(x)[1], WORDS),
    "moments": (
        lambda x: tf.nn.batch_normalization(x, *tf.nn.moments(x, [0]), None, None, 1e-3),
        TABLE,
    ),
    "joined strings": (lambda x: tf.strings.reduce_join(x), WORDS),
    "an image": (lambda x: tf.image.adjust_contrast(x, 2.0), SQUARES[..., :3]),
    "colour of a vector": (lambda x: tf.image.rgb_to_hsv(x), TABLE[:3, 0]),
    "equal shapes": (lambda x: x == tf.constant([1.0, 2.0]), TABLE),  # False, not a row of them
    "condition on the batch": (
        lambda x: tf.cond(tf.reduce_sum(x) > 0, lambda: x, lambda: -x),
        TABLE,
    ),
    "checked rows": (lambda x: (tf.debugging.assert_equal(tf.shape(x)[0], SAMPLES), x)[1], TABLE),
    "checked mean": (lambda x: (tf.debugging.assert_less(tf.reduce_mean(x), 9.0), x)[1], TABLE),
    "ensured rows": (lambda x: tf.ensure_shape(x, [SAMPLES, 4]), TABLE),
    "scalar": (lambda x, y: (x, y), TABLE, tf.constant(3.0)),
    "ragged": (lambda x: x * 2, tf.ragged.constant([[1], [2, 3]])),
    "sparse": (lambda x: x, tf.sparse.from_dense(TABLE)),
    "variable-length": (
        lambda x: tf.io.parse_example(x, {"a": tf.io.VarLenFeature(tf.float32)}),
        EXAMPLES,
    ),
    "the longest of the batch": (
        lambda x: tf.io.parse_example(
            x, {"a": tf.io.FixedLenSequenceFeature([], tf.float32, allow_missing=True)}
        ),
        EXAMPLES,
    ),
}


def traced(function, *batch):
    element = batch if len(batch) > 1 else batch[0]
    return trace(function, tf.data.Dataset.from_tensors(element).element_spec), tf.nest.flatten(
        element
    )


@pytest.mark.parametrize("name", FINE)
def test_per_sample_functions_give_the_same_on_a_shard(name):
    function, batch = traced(*FINE[name])
    assert why_not_per_sample(function.graph) == ""
    unsharded = function(*batch)
    # Which values are computed together depends on their number.
    tolerance = 1e-5 if name == "rounded" else 0
    for start, end in ((0, SAMPLES), (0, 1), (2, 5), (3, 7), (4, 4)):
        part = function(*(tensor[start:end] if tensor.shape.rank else tensor for tensor in batch))
        for one, other in zip(unsharded, part, strict=True):
            if one.dtype == tf.string:
                assert one[start:end].numpy().tolist() == other.numpy().tolist()
            else:
                np.testing.assert_allclose(one[start:end], other, rtol=tolerance)


@pytest.mark.parametrize("name", NOT)
def test_not_per_sample(name):
    assert why_not_per_sample(traced(*NOT[name])[0].graph)


@pytest.mark.slow(
    except_for=["<lambda>-None-False0", "<lambda>-None-True0", "<lambda>-shape8-False"]
)
@pytest.mark.parametrize(
    ("function", "shape", "is_per_sample"),
    [
        (lambda x, y: (x / 255, y), None, True),
        (lambda x, y: tf.ensure_shape(x, [None, 4])[:, 0], None, True),
        (lambda x, y: x + y, None, False),
        (lambda x, y: tf.nn.softmax(x), None, False),
        (lambda x, y: x / tf.cast(tf.shape(x)[1], x.dtype), [None, None], True),
        (
            lambda x, y: (tf.debugging.assert_equal(tf.shape(x), tf.shape(y)), x)[1],
            [None, None],
            True,
        ),
        (lambda x, y: x / tf.cast(tf.shape(x)[0] + 1, x.dtype), [None, None], False),
        (lambda x, y: x / tf.cast(tf.size(x), x.dtype), [None, None], False),
        (lambda x, y: tf.broadcast_to(x, [SAMPLES, 4]), [None, 1], False),
        (lambda x, y: tf.cond(batch_size(x) > 2, lambda: x, lambda: y), [None], False),
    ],
)
def test_dynamic_shapes(function, shape, is_per_sample):
    graph = trace(function, (tf.TensorSpec(shape), tf.TensorSpec(shape))).graph
    assert (why_not_per_sample(graph) == "") == is_per_sample


@pytest.mark.slow
def test_reasons():
    def why(function, *batch):
        return why_not_per_sample(traced(function, *batch)[0].graph)

    assert (
        why(lambda x: tf.abs(x - tf.reduce_mean(x, 0)), TABLE)
        == "may depend on whole batches (Mean)"
    )
    assert why(lambda x: x + tf.random.uniform([]), TABLE) == "draws random numbers (RandomUniform)"
    assert why(lambda x: (x, 1), TABLE) == "returns a value without a batch axis"
    assert (
        why(lambda x: x, tf.ragged.constant([[1], [2, 3]]))
        == "takes ragged or sparse tensors, or datasets"
    )
    fixed = (
        tf.data.Dataset.from_tensors(TABLE).map(lambda x: x / x.shape[0])._map_func.function.graph
    )
    assert why_not_per_sample(fixed) == "was traced for a fixed batch size"

import keras
import pytest
import tensorflow as tf

from tfdist.data.analysis.chain import _why_impure
from tfdist.data.analysis.map_analysis import trace, why_not_pure

VARIABLE = tf.Variable([1.0, 2.0])
TABLE = tf.lookup.StaticHashTable(tf.lookup.KeyValueTensorInitializer(["a", "b"], [1, 2]), -1)
MUTABLE = tf.lookup.experimental.MutableHashTable(tf.string, tf.int64, -1)
GENERATOR = tf.random.Generator.from_seed(1)
x = tf.ones([3])


@tf.function
def random_inside(x):
    return tf.cond(x[0] > 0, lambda: x + tf.random.uniform([]), lambda: x)


def counted(x):
    VARIABLE.assign_add([1.0, 1.0])
    return x


def from_files(x):
    return (
        tf.data.TFRecordDataset(tf.strings.as_string(x))
        .map(lambda r: tf.strings.length(r))
        .batch(4)
        .get_single_element()
    )


def loop(x):
    for _ in tf.range(3):
        x = x + VARIABLE[0]
    return x


PURE = {
    "reads": lambda x: x * VARIABLE[0] + tf.gather(VARIABLE, tf.cast(x, tf.int32) % 2),
    "file": lambda x: tf.io.decode_raw(tf.io.read_file(tf.strings.as_string(x[0])), tf.uint8),
    "files": from_files,
    "table": lambda x: TABLE.lookup(tf.strings.as_string(x)),
    "checks": lambda x: (tf.debugging.assert_non_negative(x), tf.debugging.check_numerics(x, "x"))[
        1
    ],
    "stateless": lambda x: x + tf.random.stateless_uniform([3], seed=[1, 2]),
    "loop": loop,
    "map_fn": lambda x: tf.map_fn(lambda row: row * 2, x),
    "numpy": lambda x: tf.numpy_function(lambda x: x, [x], tf.float32, stateful=False),
    "print": lambda x: (tf.print(x), x)[1],
}
NOT_PURE = {
    "draws random numbers (RandomUniform)": lambda x: x + tf.random.uniform([3], seed=1),
    "draws random numbers (RandomShuffle)": tf.random.shuffle,
    "draws random numbers (RngReadAndSkip)": lambda x: x + GENERATOR.uniform([3]),
    "draws random numbers (RandomUniformInt)": lambda x: x[: tf.random.uniform([], 0, 3, tf.int32)],
    "draws random numbers (DummySeedGenerator)": lambda x: (
        tf.data.Dataset.from_tensor_slices(x).shuffle(3).batch(3).get_single_element()
    ),
    "modifies state (AssignAddVariableOp)": counted,
    "modifies state (LookupTableInsertV2)": lambda x: (MUTABLE.insert("a", 1), x)[1],
    "may be stateful (Timestamp)": lambda x: x + tf.cast(tf.timestamp(), tf.float32),
}


@pytest.mark.parametrize("name", PURE)
def test_pure(name):
    assert (
        why_not_pure(tf.data.Dataset.from_tensors(x).map(PURE[name])._map_func.function.graph) == ""
    )


@pytest.mark.parametrize("reason", NOT_PURE)
def test_not_pure(reason):
    assert (
        why_not_pure(tf.data.Dataset.from_tensors(x).map(NOT_PURE[reason])._map_func.function.graph)
        == reason
    )


@pytest.mark.slow
def test_called_functions_are_analyzed():
    twice = tf.function(lambda x: random_inside(x) * 2)
    for function in (
        random_inside,
        twice,
        lambda x: tf.map_fn(lambda row: row + tf.random.normal([]), x),
    ):
        assert why_not_pure(trace(function, tf.TensorSpec([3])).graph).startswith(
            "draws random numbers (Random"
        )


@pytest.mark.parametrize("function", [tf.py_function, tf.numpy_function])
def test_python_may_keep_a_state(function):
    graph = trace(lambda x: function(lambda x: x, [x], tf.float32), tf.TensorSpec([3])).graph
    assert why_not_pure(graph).startswith("calls Python, which may be stateful: ")


def test_layers_that_augment():
    flip = keras.layers.RandomFlip()
    assert why_not_pure(trace(lambda x: flip(x, training=True), tf.TensorSpec([8, 4, 4, 3])).graph)


@pytest.mark.slow
def test_trace_calls_as_map_does():
    spec = ({"a": tf.TensorSpec([8, 3]), "b": tf.TensorSpec([])}, tf.TensorSpec([8], tf.int32))
    seen = []
    traced = trace(
        lambda features, label: (
            seen.append((features["a"].shape[0], label.shape[0])) or [features["a"], label]
        ),
        spec,
    )
    assert seen == [(None, None)]
    assert [tensor.shape.rank for tensor in traced.graph.outputs] == [2, 1]
    assert trace(lambda features: features["a"], spec[0]).graph.outputs[0].shape.as_list() == [
        None,
        3,
    ]
    with pytest.raises(ValueError, match="axis"):
        trace(lambda x: tf.concat([x, x], axis=2), tf.TensorSpec([8]))


def test_stateless_ops_that_draw_a_seed():
    pooled = lambda x: tf.nn.fractional_max_pool(x, [1, 1.5, 1.5, 1])[0]  # noqa: E731
    assert (
        why_not_pure(trace(pooled, tf.TensorSpec([8, 9, 9, 1])).graph)
        == "draws random numbers (FractionalMaxPool)"
    )


def test_a_map_whose_state_is_no_generator_is_not_advised_to_run_in_parallel():
    cached = NOT_PURE["modifies state (LookupTableInsertV2)"]
    dataset = tf.data.Dataset.from_tensors(x).map(cached, num_parallel_calls=2)
    advice = _why_impure(dataset, may_draw=True).with_remedy()
    assert advice == "The function of `map` modifies state (LookupTableInsertV2)."

"""Whatever Keras takes as data gives what one process gives: each kind of `x`, one input and two,
of known length or not.
"""

import contextlib
import itertools
import time
import warnings

import keras
import numpy as np
import pytest
import tensorflow as tf
from tensorflow.python.eager import context as eager_context

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tests.support.references import plain_reference
from tests.support.training import assert_same_training, dense, init, Trained
from tests.support.versions import keras_3_before

L = keras.layers
SAMPLES, BATCH, EPOCHS = 20, 8, 2  # the last batch has 4 samples
STEPS = 3
KERAS_3 = not keras.__version__.startswith("2.")
NAMES = ("a", "b")
SIZES = (3, 2)
PyDataset = keras.utils.PyDataset if KERAS_3 else keras.utils.Sequence


class Batches(PyDataset):
    """Keras's own kind of dataset."""

    def __init__(self, parts, **kwargs):
        super().__init__(**kwargs)
        self.parts = parts

    def __len__(self):
        return STEPS

    def __getitem__(self, index):
        return tf.nest.map_structure(
            lambda array: array[BATCH * index : BATCH * (index + 1)], self.parts
        )


def known_length(parts):
    return tf.data.Dataset.from_tensor_slices(parts).batch(BATCH)


def unknown_length(parts):
    return tf.data.Dataset.from_tensor_slices(parts).filter(lambda *row: True).batch(BATCH)


def from_generator(parts):
    signature = tf.nest.map_structure(
        lambda array: tf.TensorSpec([None, *array.shape[1:]], array.dtype), parts
    )
    return tf.data.Dataset.from_generator(
        lambda: iter([Batches(parts)[step] for step in range(STEPS)]), output_signature=signature
    )


def endless_generator(parts):
    while True:
        yield from (Batches(parts)[step] for step in range(STEPS))


# How `x`, `y` and `sample_weight` are given as one, and whether Keras must be told the steps of an
# epoch.
AS_ONE = {
    "dataset": (known_length, False),
    "dataset of unknown length": (unknown_length, False),
    "dataset from a generator": (from_generator, False),
    "PyDataset": (Batches, False),
    "generator": (endless_generator, True),
}
if KERAS_3:
    AS_ONE["PyDataset with workers"] = (
        lambda parts: Batches(parts, workers=2, max_queue_size=1),
        False,
    )
# How they are given one by one.
ONE_BY_ONE = {
    "arrays": lambda inputs: list(inputs) if len(inputs) > 1 else inputs[0],
    "tensors": lambda inputs: (
        [tf.constant(part) for part in inputs] if len(inputs) > 1 else tf.constant(inputs[0])
    ),
    "dictionary": lambda inputs: (
        dict(zip(NAMES, inputs, strict=False)) if len(inputs) > 1 else inputs[0]
    ),
}
# Two inputs are given in all ways, and a single one once to each of Keras's adapters.
WITH_ONE_INPUT = ("arrays", "dataset", "PyDataset", "generator")


def some_data(num_inputs):
    rng = np.random.default_rng(0)
    inputs = tuple(
        rng.normal(size=(SAMPLES, size)).astype("float32") for size in SIZES[:num_inputs]
    )
    return (
        inputs,
        sum(part.sum(1, keepdims=True) for part in inputs),
        np.linspace(0, 2, SAMPLES, dtype="float32"),
    )


def build(num_inputs):
    inputs = [
        keras.Input((size,), name=name)
        for name, size in zip(NAMES[:num_inputs], SIZES, strict=False)
    ]
    joined = L.Concatenate()(inputs) if num_inputs > 1 else inputs[0]
    model = keras.Model(
        inputs if num_inputs > 1 else inputs[0],
        L.Dense(1, kernel_initializer="ones", bias_initializer="ones")(joined),
    )
    model.compile(keras.optimizers.SGD(0.05), "mse", metrics=["mae"])
    return model


def fit_evaluate_predict(model, labelled, inputs_alone, steps=None):
    """The results of the three, by name; each argument makes what they are called with."""
    model.set_weights([np.ones_like(weight) for weight in model.get_weights()])
    history = model.fit(
        **labelled(), epochs=EPOCHS, steps_per_epoch=steps, shuffle=False, verbose=0
    ).history
    return {
        "history": np.array([history["loss"], history["mae"]]),
        "weights": np.concatenate([weight.ravel() for weight in model.get_weights()]),
        "evaluate": np.array(model.evaluate(**labelled(), steps=steps, verbose=0)),
        "predict": model.predict(**inputs_alone(), steps=steps, verbose=0),
    }


def one_by_one(model, x, y, weight):
    def labelled():
        return {"x": x, "y": y, "sample_weight": weight, "batch_size": BATCH}

    return fit_evaluate_predict(model, labelled, lambda: {"x": x, "batch_size": BATCH})


def on_batches(model, x, y, weight):
    """The results of the methods that take a single batch."""
    model.set_weights([np.ones_like(weight) for weight in model.get_weights()])
    return {
        "train_on_batch": np.array(
            [model.train_on_batch(x, y, sample_weight=weight) for _ in range(2)]
        ),
        "test_on_batch": np.array(model.test_on_batch(x, y, sample_weight=weight)),
        "predict_on_batch": model.predict_on_batch(x),
    }


def assert_same(results, expected, kind):
    assert results.keys() == expected.keys()
    for name, value in results.items():
        np.testing.assert_allclose(
            value, expected[name], rtol=1e-5, atol=1e-5, err_msg=f"{name} of {kind}"
        )


def of_one_process(num_inputs):
    inputs, y, weight = some_data(num_inputs)
    plain = build(num_inputs)
    x = ONE_BY_ONE["arrays"](inputs)
    return one_by_one(plain, x, y, weight), on_batches(plain, x, y, weight)


@pytest.mark.slow
@on_ranks(Layout(1, 2), Layout(2, 1, "mpi"))
def test_each_kind_of_data_gives_what_one_process_gives():
    # Keras 3.15 says so, with any strategy, at each end of data whose length it did not know.
    warnings.filterwarnings("ignore", "Your input ran out of data")
    references = plain_reference(
        "kinds of data", lambda: {num_inputs: of_one_process(num_inputs) for num_inputs in (1, 2)}
    )
    strategy = tfdist.HierarchicalStrategy()
    for num_inputs, (expected, expected_on_batches) in references.items():
        inputs, y, weight = some_data(num_inputs)
        with strategy.scope():
            model = build(num_inputs)
        for kind, make in ONE_BY_ONE.items():
            if num_inputs == 1 and kind not in WITH_ONE_INPUT:
                continue
            assert_same(one_by_one(model, make(inputs), y, weight), expected, kind)
            assert_same(on_batches(model, make(inputs), y, weight), expected_on_batches, kind)
        x = inputs if num_inputs > 1 else inputs[0]
        distributed = {
            "distributed dataset": (
                lambda parts: strategy.experimental_distribute_dataset(known_length(parts)),
                False,
            )
        }
        # Keras 2 takes a distributed dataset with a number of steps only.
        for kind, (make, needs_steps) in (AS_ONE | (distributed if KERAS_3 else {})).items():
            if num_inputs == 1 and kind not in WITH_ONE_INPUT:
                continue
            results = fit_evaluate_predict(
                model,
                lambda make=make: {"x": make((x, y, weight))},
                lambda make=make: {"x": make((x,))},
                STEPS if needs_steps else None,
            )
            assert_same(results, expected, kind)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_read_the_same_batches_of_a_generator():
    """Though one of them reads further ahead: of two different batches, the loss would be no square
    of a whole number.
    """
    strategy = tfdist.HierarchicalStrategy()

    def numbered():
        for number in itertools.count():
            time.sleep(0.02 * strategy.rank)
            yield np.full((4, 1), number, "float32"), np.zeros((4, 1), "float32")

    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((1,)), L.Dense(1, use_bias=False, kernel_initializer="ones")]
        )
        model.compile(keras.optimizers.SGD(0.0), "mse")
    trained = numbered()
    losses = [
        model.fit(trained, steps_per_epoch=1, shuffle=False, verbose=0).history["loss"][0]
        for _ in range(4)
    ]
    samples = np.ones((4, 1), "float32")
    validated = model.fit(
        samples, samples, epochs=3, validation_data=numbered(), validation_steps=3, verbose=0
    ).history["val_loss"]
    # In each epoch Keras 3 gives the batches 0 and 1 again, and another one; Keras 2 gives three
    # that follow each other.
    others = 3 * np.array(validated) - 1
    if not KERAS_3:
        others = (3 * np.array(validated) - 2) / 3
    for squares in (np.array(losses), others):
        np.testing.assert_allclose(np.sqrt(squares), np.rint(np.sqrt(squares)), atol=1e-3)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_generator_is_not_read_ahead():
    """Keras 2 also takes any other iterator, and `class_weight` or `workers` with either."""
    with tfdist.HierarchicalStrategy().scope():
        model = keras.Sequential([keras.Input((1,)), L.Dense(1)])
        model.compile("sgd", "mse")
    batch = np.ones((4, 1), "float32"), np.zeros((4, 1), "float32")
    cases = (
        [(iter, {})]
        if KERAS_3
        else [
            (iter, {}),
            (itertools.chain, {}),
            (iter, {"class_weight": {0: 2.0}}),
            (iter, {"workers": 2}),
        ]
    )
    for wrap, arguments in cases:
        read = itertools.count()
        model.fit(
            wrap(batch for _ in read), steps_per_epoch=5, shuffle=False, verbose=0, **arguments
        )
        assert next(read) == 5 or this_rank(), (wrap, arguments)


@pytest.mark.skipif(
    bool(KERAS_3), reason="only Keras 2 trains under TensorFlow's multi-worker strategies"
)
def test_a_generator_under_another_multi_worker_strategy(monkeypatch):
    tfdist.HierarchicalStrategy()  # installs the patches
    with (strategy := tf.distribute.MirroredStrategy(["CPU:0"])).scope():
        model = keras.Sequential([keras.Input((1,)), L.Dense(1, kernel_initializer="ones")])
        model.compile("sgd", "mse")
    monkeypatch.setattr(strategy.extended, "_in_multi_worker_mode", lambda: True)
    assert (
        model.evaluate(((np.ones((4, 1)), np.zeros((4, 1))) for _ in range(3)), steps=1, verbose=0)
        == 1
    )


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_a_custom_loop_within_fit_gets_shards():
    strategy = tfdist.HierarchicalStrategy()
    seen = []

    class Loop(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs=None):
            samples = tf.data.Dataset.range(4).batch(4)
            for batch in strategy.experimental_distribute_dataset(samples):
                seen.extend(
                    part.numpy().tolist() for part in strategy.experimental_local_results(batch)
                )

    with strategy.scope():
        model = build(1)
    (x,), y, _ = some_data(1)
    model.fit(x, y, verbose=0, callbacks=[Loop()])
    assert seen == [[0, 1], [2, 3]]


class NeedsStaticBatchSize(keras.layers.Layer):
    """Needs the batch size when the step is traced, as layers with per-sample state do."""

    def build(self, input_shape):
        self.built_for = tuple(input_shape)

    def call(self, x):
        return x * tf.ones((x.shape[0], 1))


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_models_are_built_from_the_first_batch():
    strategy = tfdist.HierarchicalStrategy()
    rng = np.random.default_rng(0)
    x = rng.normal(size=(16, 3)).astype("float32")
    y = rng.normal(size=(16, 1)).astype("float32")

    def fit(scope, layers, data, **kwargs):
        keras.utils.set_random_seed(0)
        with scope:
            model = keras.Sequential([*layers(), dense(1, seed=1)])
            model.compile("sgd", "mse")
        return model, model.fit(data, shuffle=False, verbose=0, **kwargs).history

    def samples():
        return tf.data.Dataset.from_tensor_slices((x, y)).batch(4, drop_remainder=True)

    def plain_with_static_batch_size():
        model, history = fit(contextlib.nullcontext(), lambda: [NeedsStaticBatchSize()], samples())
        return Trained(model, history), model.layers[0].built_for

    model, history = fit(strategy.scope(), lambda: [NeedsStaticBatchSize()], samples())
    plain, plain_shape = plain_reference("static batch size", plain_with_static_batch_size)
    assert model.layers[0].built_for == plain_shape == (4, 3)
    assert_same_training([(model, history), (plain, plain.history)])

    def lookup():
        return [
            L.StringLookup(vocabulary=["a", "b"]),
            L.Embedding(4, 2, embeddings_initializer=init(2)),
            L.Flatten(),
        ]

    def tokens():
        return tf.data.Dataset.from_tensor_slices(([["a"], ["b"]] * 8, y))

    # A function's dataset gives the batches of one replica, so two of them make a global batch.
    dataset = tokens()
    distributed = strategy.distribute_datasets_from_function(lambda context: dataset.batch(4))
    ours = fit(strategy.scope(), lookup, distributed, steps_per_epoch=2)
    plain = plain_reference(
        "built from strings",
        lambda: Trained(*fit(contextlib.nullcontext(), lookup, tokens().batch(8))),
    )
    assert_same_training([ours, (plain, plain.history)])


def without_length(x, y):
    """Samples whose length the dataset does not know, though Keras 3 needs it to build a model."""
    return (tf.boolean_mask(x, tf.ones(tf.shape(x), bool)) if KERAS_3 else x), y


def looked_at(dataset):
    next(iter(dataset))
    return dataset


SHUFFLED = {
    "samples": lambda samples: samples.shuffle(16, seed=3).batch(4),
    "looked at": lambda samples: looked_at(
        samples.map(lambda x, y: (2 * x, y)).shuffle(16, seed=3).batch(4)
    ),
    "of unknown length": lambda samples: samples.map(without_length).shuffle(16, seed=3).batch(4),
    "padded": lambda samples: samples.shuffle(16, seed=3).map(without_length).padded_batch(4),
}


@pytest.mark.slow
@on_ranks(Layout(1, 1), Layout(2, 1, "mpi"))
def test_a_seeded_shuffle_gives_the_order_of_plain_keras():
    x, y = np.random.default_rng(0).normal(size=(2, 16, 3)).astype("float32")

    def trained(shuffle):
        # Keras 2 cannot build a model from the data on several ranks, nor can Keras 3.15 from
        # samples of unknown length.
        has_length = shuffle in (SHUFFLED["samples"], SHUFFLED["looked at"])
        is_built_by_fit = KERAS_3 and (has_length or not keras_3_before("3.16"))
        model = keras.Sequential(
            [
                *([] if is_built_by_fit else [keras.Input((3,))]),
                L.Dense(3, kernel_initializer="ones"),
            ]
        )
        model.compile(keras.optimizers.SGD(0.1, momentum=0.9), "mse")
        model.fit(
            shuffle(tf.data.Dataset.from_tensor_slices((x, y))), epochs=2, shuffle=False, verbose=0
        )
        return np.concatenate([weight.ravel() for weight in model.get_weights()])

    strategy = tfdist.HierarchicalStrategy()
    # The order depends on the global seed too, which the strategy sets.
    seed = eager_context.global_seed()

    def train_all():
        tf.random.set_seed(seed)
        return {name: trained(shuffle) for name, shuffle in SHUFFLED.items()}

    references = plain_reference(("seeded shuffle", seed), train_all)
    for name, shuffle in SHUFFLED.items():
        expected = references[name]
        with strategy.scope():
            np.testing.assert_allclose(trained(shuffle), expected, atol=1e-6, err_msg=name)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_text_is_padded_to_the_longest_sample_of_all_ranks():
    """The model sees the padding, so that a rank which padded to its own longest sample would train
    differently.
    """

    def train():
        sentences = (
            tf.data.Dataset.range(20)
            .map(lambda number: (tf.range(number % 7 + 1), tf.ones([1])))
            .padded_batch(BATCH)
        )
        model = keras.Sequential(
            [
                keras.Input((None,)),
                L.Embedding(7, 2, embeddings_initializer="ones"),
                L.GlobalAveragePooling1D(),
                L.Dense(1, kernel_initializer="ones"),
            ]
        )
        model.compile(keras.optimizers.SGD(0.1), "mse")
        model.fit(sentences, epochs=2, shuffle=False, verbose=0)
        return np.concatenate([weight.ravel() for weight in model.get_weights()])

    expected = plain_reference("padded text", train)
    with tfdist.HierarchicalStrategy().scope():
        np.testing.assert_allclose(train(), expected, rtol=1e-5)

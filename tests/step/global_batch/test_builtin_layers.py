"""A model of built-in layers is partitioned unless each of them has a rule."""

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.training import assert_same_training, dense, mlp, some_data, train
from tests.support.versions import keras_3_before
from tfdist._compat.keras_version import KERAS_3
from tfdist.spmd.rules.keras_layers import is_per_sample_model
from tfdist.spmd.rules.registry import KERAS_RULES

TWO_RANKS = Layout(processes=2, devices=1, launcher="tensorflow")


def assert_trains_like_one_process(strategy, build, data):
    results = train(
        strategy,
        build,
        data,
        fit={"batch_size": 8},
        optimizer=keras.optimizers.Adam,
        loss=lambda: "binary_crossentropy",
        metrics=lambda: ["binary_accuracy"],
    )
    assert_same_training(results)


def spectrogram_model():
    spectrogram = keras.layers.MelSpectrogram(16, sequence_stride=8, num_mel_bins=3, top_db=20)
    layers = [spectrogram, keras.layers.Rescaling(0.02), keras.layers.Flatten()]
    return keras.Sequential([keras.Input((32,)), *layers, dense(1, 1, activation="sigmoid")])


@pytest.mark.essential
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 has no MelSpectrogram")
@on_ranks(TWO_RANKS)
def test_decibels_are_clipped_below_the_loudest_sample_of_the_global_batch():
    x, y = some_data(19, 32)
    x[::8] *= np.float32(30)
    assert_trains_like_one_process(tfdist.HierarchicalStrategy(), spectrogram_model, (x, y))


@pytest.mark.slow
@on_ranks(TWO_RANKS)
def test_deleting_a_rule_leaves_the_result():
    strategy = tfdist.HierarchicalStrategy()
    for name in ("binary_accuracy", "binary_crossentropy", "Dense"):
        del KERAS_RULES[name]
        assert_trains_like_one_process(strategy, mlp, some_data(17))
    assert strategy.extended.runner.has_global_outputs


def attention_without_time_axis():
    inputs = keras.Input((6,))
    hidden = dense(4, 1)(inputs)
    attended = keras.layers.Attention()([hidden, hidden])
    return keras.Model(inputs, dense(1, 2, activation="sigmoid")(attended))


@pytest.mark.slow
@pytest.mark.skipif(keras_3_before("3.15"), reason="older Attention may need a time axis")
@on_ranks(TWO_RANKS)
def test_samples_attend_to_the_global_batch():
    strategy = tfdist.HierarchicalStrategy()
    assert_trains_like_one_process(strategy, attention_without_time_axis, some_data(19))


def float8_model():
    hidden = dense(4, 1, dtype="float8_from_float32")
    return keras.Sequential([keras.Input((6,)), hidden, dense(1, 2, activation="sigmoid")])


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 has no float8")
@on_ranks(TWO_RANKS, Layout(1, 2))
def test_float8_layers_scale_by_the_maximum_of_the_global_batch():
    assert_trains_like_one_process(tfdist.HierarchicalStrategy(), float8_model, some_data(19))


@pytest.mark.skipif(not KERAS_3, reason="Keras 2 has no Pipeline")
@pytest.mark.parametrize(("shape", "expected"), [((5, 5, 3), True), ((5, 3), False)])
def test_a_wrapped_layer_has_the_input_rank_of_its_wrapper(shape, expected):
    pipeline = keras.layers.Pipeline([keras.layers.AutoContrast()])
    assert is_per_sample_model(keras.Sequential([keras.Input(shape), pipeline])) == expected


@pytest.mark.parametrize(("length", "expected"), [(None, True), (1, False), (8, False)])
def test_a_dropout_mask_of_constant_length_spans_the_global_batch(length, expected):
    dropout = keras.layers.Dropout(0.5, noise_shape=(length, 4))
    assert is_per_sample_model(keras.Sequential([dropout])) == expected


def test_a_layer_of_a_later_keras_is_not_taken_for_per_sample():
    layer_class = type("BatchMixer", (keras.layers.Layer,), {"__module__": "keras.src.layers"})
    assert is_per_sample_model(keras.Sequential([keras.layers.ReLU()]))
    assert not is_per_sample_model(keras.Sequential([layer_class()]))


def test_a_softmax_over_all_axes_is_not_per_sample():
    assert not is_per_sample_model(keras.Sequential([keras.layers.Softmax(axis=None)]))

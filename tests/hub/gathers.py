"""Standard architectures are partitioned without any gather."""

import warnings

import keras
import keras_hub
import numpy as np
import tensorflow as tf

import tfdist
from tests.hub.launch import this_case

LABELS = np.arange(4) % 2
IMAGES = np.ones((4, 32, 32, 3), "float32")
IDS = np.ones((4, 6), "int32")
TEXT = {"token_ids": IDS, "padding_mask": IDS}


def resnet50():
    model = keras.applications.ResNet50(weights=None, input_shape=(32, 32, 3), classes=2)
    return model, IMAGES, LABELS


def vit():
    backbone = keras_hub.models.ViTBackbone((32, 32, 3), 16, 1, 2, 8, 16, dropout_rate=0.1)
    return keras_hub.models.ViTImageClassifier(backbone, 2), IMAGES, LABELS


def gpt2():
    backbone = keras_hub.models.GPT2Backbone(10, 1, 2, 8, 16)
    return keras_hub.models.GPT2CausalLM(backbone), TEXT, IDS


def bert():
    model = keras_hub.models.BertMaskedLM(keras_hub.models.BertBackbone(10, 1, 2, 8, 16))
    model.backbone.pooled_dense.trainable = False  # unused by this task
    return model, TEXT | {"segment_ids": IDS, "mask_positions": IDS[:, :2]}, IDS[:, :2]


def lstm():
    # Keras 3.16 says this of its own recurrent layers, also without tfdist.
    warnings.filterwarnings("ignore", ".*does not support masking")
    layers = [keras.layers.Embedding(10, 4, mask_zero=True), keras.layers.LSTM(2, dropout=0.1)]
    return keras.Sequential([keras.Input((None,)), *layers]), IDS, LABELS


def none():
    # With an option, models of built-in layers are partitioned too.
    strategy = tfdist.distribute(global_randomness=True)
    (name,) = this_case()
    model, x, y = globals()[name]()
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=name != "resnet50")
    model.compile(optimizer="sgd", loss=loss, metrics=["accuracy"], jit_compile=False)
    data = tf.data.Dataset.from_tensors((x, y))
    if name in ("gpt2", "bert", "lstm"):  # a second length makes the sequence axis dynamic
        shorter = tf.nest.map_structure(lambda part: part[..., :5], (x, y))
        data = data.concatenate(tf.data.Dataset.from_tensors(shorter))
    model.fit(data, shuffle=False, verbose=0)

    reports = strategy.extended.runner.partitioning.reports
    summaries = {(report.mode, report.sharded_fraction, *report.gathers) for report in reports}
    assert summaries == {("partitioned", 1.0)}, reports

"""The models, each with its optimizer and one batch of a given size."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import keras
import numpy as np
from keras import layers

HEAD_WIDTH = 64


class Training(NamedTuple):
    """A model that returns logits, and what it is trained with."""

    model: keras.Model
    optimizer: keras.optimizers.Optimizer
    inputs: np.ndarray | dict[str, np.ndarray]
    labels: np.ndarray


def application(create: Callable[..., keras.Model], batch_size: int) -> Training:
    _, images = _image_input(224)
    model = create(weights=None, input_tensor=images, classifier_activation=None)
    return _on_images(model, keras.optimizers.SGD(0.1, momentum=0.9), batch_size)


def small_conv(batch_size: int) -> Training:
    """Its activations dominate memory, and each wide convolution fills a bucket."""
    pixel, x = _image_input(32)
    for _ in range(5):
        x = layers.Conv2D(192, 3, padding="same", use_bias=False)(x)
        x = layers.ReLU()(layers.BatchNormalization()(x))
    logits = layers.Dense(10, dtype="float32")(layers.GlobalAveragePooling2D()(x))
    optimizer = keras.optimizers.SGD(0.1, momentum=0.9)
    return _on_images(keras.Model(pixel, logits), optimizer, batch_size)


def vit(batch_size: int) -> Training:
    """Six layers of ViT-S/16, without position embeddings."""
    width = 384
    pixel, images = _image_input(224)
    x = layers.Reshape((-1, width))(layers.Conv2D(width, 16, strides=16)(images))
    for _ in range(6):
        x = x + _attention(layers.LayerNormalization()(x))
        x = x + _feed_forward(layers.LayerNormalization()(x))
    x = layers.GlobalAveragePooling1D()(layers.LayerNormalization()(x))
    model = keras.Model(pixel, layers.Dense(1000, dtype="float32")(x))
    return _on_images(model, keras.optimizers.AdamW(1e-3), batch_size)


def bert(batch_size: int, *, depth: int, width: int, length: int, vocabulary: int) -> Training:
    tokens = keras.Input((length,), dtype="int32")
    x = layers.LayerNormalization()(layers.Embedding(vocabulary, width)(tokens))
    for _ in range(depth):
        x = layers.LayerNormalization()(x + _attention(x))
        x = layers.LayerNormalization()(x + _feed_forward(x))
    logits = layers.Dense(2, dtype="float32")(layers.GlobalAveragePooling1D()(x))
    return Training(
        keras.Model(tokens, logits),
        keras.optimizers.AdamW(1e-5),
        _random_tokens(vocabulary, batch_size, length),
        np.zeros(batch_size, "int32"),
    )


def llama(batch_size: int, *, depth: int = 16, lora_rank: int = 0) -> Training:
    """The layers of Llama 3.2 1B with the vocabulary of Llama 2: 1.1 billion weights."""
    import keras_hub

    backbone = keras_hub.models.LlamaBackbone(
        vocabulary_size=32000,
        num_layers=depth,
        num_query_heads=32,
        num_key_value_heads=8,
        hidden_dim=2048,
        intermediate_dim=8192,
    )
    if lora_rank:
        backbone.enable_lora(lora_rank)
    tokens = _random_tokens(backbone.vocabulary_size, batch_size, 512)
    return Training(
        keras_hub.models.LlamaCausalLM(backbone, preprocessor=None),
        keras.optimizers.Adam(1e-5),
        {"token_ids": tokens, "padding_mask": np.ones_like(tokens)},
        tokens,
    )


def llama_remat(batch_size: int, *, depth: int = 16) -> Training:
    """The same, with each layer's activations recomputed in the backward pass."""
    names = [f"transformer_layer_{index}" for index in range(depth)]
    with keras.RematScope(mode="list_of_layers", layer_names=names):
        return llama(batch_size, depth=depth)


def _image_input(size: int) -> tuple[keras.KerasTensor, keras.KerasTensor]:
    """Returns a pixel and the image that the GPU pads it to, so that input costs no host time."""
    pixel = keras.Input((1, 1, 3))
    return pixel, layers.ZeroPadding2D(((0, size - 1), (0, size - 1)))(pixel)


def _on_images(
    model: keras.Model, optimizer: keras.optimizers.Optimizer, batch_size: int
) -> Training:
    pixels = np.ones((batch_size, 1, 1, 3), "float32")
    return Training(model, optimizer, pixels, np.zeros(batch_size, "int32"))


def _random_tokens(vocabulary: int, batch_size: int, length: int) -> np.ndarray:
    return np.random.default_rng(0).integers(vocabulary, size=(batch_size, length), dtype="int32")


def _attention(x: keras.KerasTensor) -> keras.KerasTensor:
    return layers.MultiHeadAttention(x.shape[-1] // HEAD_WIDTH, HEAD_WIDTH)(x, x)


def _feed_forward(x: keras.KerasTensor) -> keras.KerasTensor:
    width = x.shape[-1]
    return layers.Dense(width)(layers.Dense(4 * width, "gelu")(x))


MODELS: dict[str, Callable[[int], Training]] = {
    "resnet50": functools.partial(application, keras.applications.ResNet50),
    "bert": functools.partial(bert, depth=4, width=768, length=512, vocabulary=30522),
    "llama": llama,
    "llama_lora": functools.partial(llama, lora_rank=8),
    "llama_remat": llama_remat,
    "mobilenet": functools.partial(application, keras.applications.MobileNet),
    "vit": vit,
    "small_conv": small_conv,
    "small_transformer": functools.partial(bert, depth=2, width=256, length=256, vocabulary=8192),
    "small_llama": functools.partial(llama, depth=4),
    "small_llama_lora": functools.partial(llama, depth=1, lora_rank=8),
}

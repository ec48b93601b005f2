"""Tiny KerasHub models, and padded batches for them."""

import string

import keras_hub
import numpy as np
import tensorflow as tf

TOKENS = ["<|endoftext|>", "Ġ", *string.ascii_lowercase, "th"]
LENGTH = 8
_SIZES = {
    "vocabulary_size": len(TOKENS),
    "num_heads": 2,
    "hidden_dim": 8,
    "intermediate_dim": 16,
    "max_sequence_length": 64,
}


def causal_lm(takes_text=False):
    """Its input and output embeddings are tied."""
    preprocessor = None
    if takes_text:
        tokenizer = keras_hub.tokenizers.GPT2Tokenizer(
            {token: index for index, token in enumerate(TOKENS)}, ["t h"]
        )
        preprocessor = keras_hub.models.GPT2CausalLMPreprocessor(tokenizer, sequence_length=LENGTH)
    return keras_hub.models.GPT2CausalLM(
        keras_hub.models.GPT2Backbone(num_layers=1, dropout=0.0, **_SIZES), preprocessor
    )


def classifier():
    backbone = keras_hub.models.DistilBertBackbone(num_layers=1, dropout=0.0, **_SIZES)
    return keras_hub.models.DistilBertTextClassifier(backbone, num_classes=3, dropout=0.0)


def inputs():
    """The two halves of a batch of four have different amounts of padding."""
    mask = np.arange(LENGTH) < np.array([8, 7, 3, 2, 2, 4, 8, 6])[:, None]
    return {
        "token_ids": np.random.default_rng(0).integers(1, len(TOKENS), mask.shape, "int32") * mask,
        "padding_mask": mask,
    }


def next_tokens():
    x = inputs()
    return tf.data.Dataset.from_tensor_slices(
        (x, np.roll(x["token_ids"], -1, 1), x["padding_mask"])
    ).batch(4, drop_remainder=True)


def labelled():
    return tf.data.Dataset.from_tensor_slices((inputs(), np.arange(8) % 3)).batch(
        4, drop_remainder=True
    )

"""Calls of every built-in Keras layer, in training mode.

The label `batch` marks a layer that is configured to work along the batch axis.
"""

import tempfile

import keras
import numpy as np
import tensorflow as tf

from tests.spmd.comparison import bind, floats, integers, samples, Sweep
from tests.support.versions import keras_3_before

EXCLUDED = {
    "FlaxLayer": "needs JAX",
    "InputLayer": "computes nothing",
    "JaxLayer": "needs JAX",
    "Layer": "is a base class",
    "TorchModuleWrapper": "needs the PyTorch backend",
    "Wrapper": "is a base class",
}

# Plain TensorFlow cannot trace these with an unknown batch size.
STATIC_ONLY = {
    "BatchNormalization-batch",
    "CategoryEncoding-sparse",
    "GroupNormalization-batch",
    "LayerNormalization-batch",
}

# Keras 3.8 cannot trace the first two with an unknown batch size, nor list the losses of the last.
OLDER_FAILURES = {
    "CenterCrop-batch": ValueError,
    "TimeDistributed-mask": tf.errors.OperatorNotAllowedInGraphError,
    "TFSMLayer": AttributeError,
}

LAYERS = Sweep("layers", STATIC_ONLY, no_gradient=(), older_failures=OLDER_FAILURES)


class Sublayer:
    """A placeholder for a layer among the arguments of another layer's constructor."""

    def __init__(self, name, **config):
        self.name = name
        self.config = config


def create_sublayer(value):
    if isinstance(value, Sublayer):
        return getattr(keras.layers, value.name)(**value.config)
    return value


def bind_layer(layer, args, kwargs, batch_size):
    """Builds a layer, and returns a function that calls it, its inputs and its variables."""

    def call(*args, **kwargs):
        outputs = tf.nest.flatten(layer(*args, training=True, **kwargs))
        masks = [getattr(output, "_keras_mask", None) for output in outputs]
        return outputs, masks, layer.losses

    fn, inputs, _ = bind(call, args, kwargs, batch_size)
    fn(*inputs)

    # Initial zeros and ones would hide a bias or a scale that is applied twice.
    rng = np.random.default_rng(1)
    for weight in layer.trainable_weights:
        weight.assign(weight.numpy() + rng.uniform(-0.2, 0.2, weight.shape).astype("float32"))

    variables = list(layer.variables)
    if getattr(layer, "stateful", False):
        # Keras does not track the state of a recurrent layer.
        variables += layer.states
    return fn, inputs, variables


def add(names, label, *args, call=None, **config):
    """Adds the case `Layer(**config)(*args, **call)` for each named layer."""

    def build(layer_class, batch_size):
        keras.utils.set_random_seed(0)
        layer = layer_class(**tf.nest.map_structure(create_sublayer, config))
        if hasattr(layer, "equalization"):
            # AugMix and RandAugment would trace several operations for each of 256 bins.
            layer.equalization.bins = 4
        if isinstance(layer, keras.layers.RandAugment) and keras_3_before("3.15"):
            # An older Keras shuffles this list in Python, so each trace would pick another one.
            layer._AUGMENT_LAYERS = ["random_brightness"]
        return bind_layer(layer, args, call or {}, batch_size)

    LAYERS.add(names, label, build)


def build_saved_model(layer_class, batch_size):
    module = tf.Module()
    module.scale = tf.Variable([1.0, 2.0, 3.0, 4.0])
    module.serve = tf.function(
        lambda x: module.scale * (x - tf.reduce_mean(x, axis=0)),
        input_signature=[tf.TensorSpec((None, 4))],
        autograph=False,
    )
    with tempfile.TemporaryDirectory() as folder:
        tf.saved_model.save(module, folder)
        layer = layer_class(folder)
    return bind_layer(layer, (VECTORS,), {}, batch_size)


VECTORS = floats(4)
SEQUENCES = floats(3, 4)
IMAGES = floats(4, 4, 3, low=0)
TOKENS = integers(3)
MASK = samples([[1, 1, 0], [1, 0, 0], [1, 1, 1], [1, 1, 0], [1, 0, 0]], bool)
MASKED = {"mask": MASK}
WORDS = samples([["a", "b"], ["c", "a"], ["b", "b"], ["d", "a"], ["c", "e"]], object)
SENTENCES = samples(["a b", "C", "b, a d a", "", "c a"], object)

# Core layers and activations
add("ELU Identity LeakyReLU PReLU ReLU Softmax", "", VECTORS)
add("Activation", "", VECTORS, activation="gelu")
add("Softmax", "batch", VECTORS, axis=0)
add("Softmax", "mask", floats(3), call=MASKED)
add("Dense TernaryDense", "", VECTORS, units=3)
add("Dense", "sequences", SEQUENCES, units=3, activation="relu")
add("Dense", "lora", VECTORS, units=3, lora_rank=2)
add("Dense", "regularized", VECTORS, units=3, kernel_regularizer="l2", activity_regularizer="l2")
add("Dense", "batch", VECTORS, units=3, activation=lambda x: tf.nn.softmax(x, axis=0))
add("EinsumDense", "", SEQUENCES, equation="abc,cd->abd", output_shape=(3, 2), bias_axes="d")
add("Embedding ReversibleEmbedding", "", TOKENS, input_dim=4, output_dim=3)
add("Embedding", "mask", TOKENS, input_dim=4, output_dim=3, mask_zero=True)
add("ReversibleEmbedding", "reverse", SEQUENCES, call={"reverse": True}, input_dim=6, output_dim=4)
add("Lambda", "", VECTORS, function=lambda x: tf.cumsum(x, axis=1))
add("Lambda", "batch", VECTORS, function=lambda x: tf.cumsum(x, axis=0))
add("Masking", "", samples([[[1], [0]], [[0], [0]], [[2], [3]], [[0], [4]], [[5], [0]]], "float32"))
LAYERS.add("TFSMLayer", "batch", build_saved_model)

# Merging and reshaping
add("Add Average Concatenate Maximum Minimum Multiply Subtract", "", [VECTORS, VECTORS])
add("Add Multiply", "broadcast", [SEQUENCES, VECTORS])
add("Concatenate", "batch", [VECTORS, VECTORS], axis=0)
add("Dot", "", [SEQUENCES, SEQUENCES], axes=2)
add("Dot", "normalize", [VECTORS, VECTORS], axes=1, normalize=True)
add("Flatten", "", SEQUENCES)
add("Permute", "", SEQUENCES, dims=(2, 1))
add("RepeatVector", "", VECTORS, n=3)
add("Reshape", "", SEQUENCES, target_shape=(-1, 2))

# Convolutions, pooling and other spatial layers
for rank, maps in [("1D", floats(4, 2)), ("2D", floats(4, 4, 2)), ("3D", floats(3, 3, 3, 2))]:
    add(f"Conv{rank} Conv{rank}Transpose", "", maps, filters=3, kernel_size=2)
    add(f"AveragePooling{rank} MaxPooling{rank}", "", maps, pool_size=2)
    add(f"AdaptiveAveragePooling{rank} AdaptiveMaxPooling{rank}", "", maps, output_size=2)
    add(f"GlobalAveragePooling{rank} GlobalMaxPooling{rank}", "", maps)
    add(f"UpSampling{rank} ZeroPadding{rank}", "", maps)
    add(f"Cropping{rank}", "", maps, cropping=1)
    add(f"SpatialDropout{rank}", "", maps, rate=0.5)
    if rank != "3D":
        add(f"DepthwiseConv{rank}", "", maps, kernel_size=2)
        add(f"SeparableConv{rank}", "", maps, filters=3, kernel_size=2)
add("Conv1D", "causal", SEQUENCES, filters=2, kernel_size=2, padding="causal", dilation_rate=2)
add("Conv2D", "groups", IMAGES, filters=3, kernel_size=2, groups=3)
add("GlobalAveragePooling1D", "mask", SEQUENCES, call=MASKED)
add("UpSampling2D", "bilinear", IMAGES, interpolation="bilinear")

# Normalization
add("BatchNormalization LayerNormalization RMSNormalization UnitNormalization", "", SEQUENCES)
add("BatchNormalization LayerNormalization UnitNormalization", "batch", SEQUENCES, axis=0)
add("RMSNormalization", "batch", floats(), axis=0)
add("BatchNormalization", "images", IMAGES, momentum=0.5)
add("BatchNormalization", "mask", SEQUENCES, call=MASKED, momentum=0.5)
add("BatchNormalization", "synchronized", SEQUENCES, synchronized=True, momentum=0.5)
add("BatchNormalization", "frozen", SEQUENCES, trainable=False)
add("GroupNormalization", "", SEQUENCES, groups=2)
add("GroupNormalization", "batch", SEQUENCES, groups=1, axis=0)
add("SpectralNormalization", "", VECTORS, layer=Sublayer("Dense", units=3))

# Regularization
add("ActivityRegularization", "", VECTORS, l1=0.1, l2=0.2)
add("AlphaDropout Dropout GaussianDropout", "", SEQUENCES, rate=0.4)
add("Dropout", "samples", SEQUENCES, rate=0.4, noise_shape=(None, 1, 1))
add("Dropout", "batch", SEQUENCES, rate=0.4, noise_shape=(1, 3, 4))
add("GaussianNoise", "", VECTORS, stddev=0.5)

# Attention
add("AdditiveAttention Attention", "", [SEQUENCES, SEQUENCES], use_scale=True)
add(
    "AdditiveAttention Attention",
    "mask",
    [SEQUENCES, SEQUENCES],
    call={"mask": [MASK, MASK], "use_causal_mask": True},
    dropout=0.3,
)
ATTENTION_MASKS = {"query_mask": MASK, "value_mask": MASK, "use_causal_mask": True}
for name, heads in [
    ("MultiHeadAttention", {"num_heads": 2, "key_dim": 3}),
    ("GroupQueryAttention", {"head_dim": 3, "num_query_heads": 2, "num_key_value_heads": 1}),
]:
    add(name, "", SEQUENCES, SEQUENCES, **heads)
    add(name, "mask", SEQUENCES, SEQUENCES, call=ATTENTION_MASKS, **heads)
    add(name, "dropout", SEQUENCES, SEQUENCES, dropout=0.3, **heads)
add("MultiHeadAttention", "batch", SEQUENCES, SEQUENCES, num_heads=2, key_dim=3, attention_axes=0)

# Recurrent layers
STATES = floats(3)
add("GRU LSTM SimpleRNN", "", SEQUENCES, units=3)
add("GRU LSTM SimpleRNN", "mask", SEQUENCES, call=MASKED, units=3, return_sequences=True)
add("GRU LSTM SimpleRNN", "dropout", SEQUENCES, units=3, dropout=0.3, recurrent_dropout=0.3)
add("GRU", "state", SEQUENCES, call={"initial_state": STATES}, units=3, return_state=True)
add("SimpleRNN", "stateful", SEQUENCES, units=3, stateful=True)
add("SimpleRNN", "unrolled", SEQUENCES, units=3, unroll=True)
add("GRUCell SimpleRNNCell", "", VECTORS, [STATES], units=3)
add("LSTMCell", "", VECTORS, [STATES, STATES], units=3)
CELL = Sublayer("SimpleRNNCell", units=3)
add("StackedRNNCells", "", VECTORS, [STATES, STATES], cells=[CELL, CELL])
add("RNN", "", SEQUENCES, cell=CELL, go_backwards=True)
add("Bidirectional", "", SEQUENCES, layer=Sublayer("LSTM", units=3, return_sequences=True))
add("Bidirectional", "mask", SEQUENCES, call=MASKED, layer=Sublayer("SimpleRNN", units=3))
add("TimeDistributed", "", SEQUENCES, layer=Sublayer("Dense", units=3))
add("TimeDistributed", "mask", SEQUENCES, call=MASKED, layer=Sublayer("Dense", units=3))
add("ConvLSTM1D", "", floats(2, 3, 1), filters=2, kernel_size=2)
add("ConvLSTM2D", "", floats(2, 3, 3, 1), filters=2, kernel_size=2)
add("ConvLSTM3D", "", floats(2, 2, 2, 2, 1), filters=2, kernel_size=2)

# Preprocessing of numbers, text and audio
for mode in ["count", "multi_hot", "one_hot"]:
    add("CategoryEncoding", mode, TOKENS, num_tokens=4, output_mode=mode)
add("CategoryEncoding", "batch", integers(), num_tokens=4, output_mode="multi_hot")
add("CategoryEncoding", "sparse", TOKENS, num_tokens=4, output_mode="one_hot", sparse=True)
add("Discretization", "", VECTORS, bin_boundaries=[-0.5, 0.0, 0.5])
add("HashedCrossing", "", (integers(), integers()), num_bins=7)
add("Hashing", "", TOKENS, num_bins=7)
add("Hashing", "strings", WORDS, num_bins=7, salt=1)
add("IntegerLookup", "", TOKENS, vocabulary=[3, 1])
add("IntegerLookup", "count", TOKENS, vocabulary=[3, 1], output_mode="count")
add("StringLookup", "", WORDS, vocabulary=["a", "b", "c"])
add("TextVectorization", "", SENTENCES, vocabulary=["a", "b", "c"], output_sequence_length=3)
add("TextVectorization", "longest", SENTENCES, vocabulary=["a", "b", "c"])
add("Normalization", "", VECTORS, mean=[0.1, 0.2, 0.3, 0.4], variance=[1.0, 2.0, 3.0, 4.0])
add("Rescaling", "", VECTORS, scale=2.0, offset=0.5)
add("Pipeline", "", IMAGES, layers=[Sublayer("Rescaling", scale=2.0), Sublayer("RandomFlip")])
MEL = {"fft_length": 16, "sequence_stride": 8, "num_mel_bins": 3}
add("MelSpectrogram", "", floats(32), **MEL)
add("MelSpectrogram", "clipped", floats(32), top_db=3, **MEL)
add("MelSpectrogram", "power", floats(32), power_to_db=False, **MEL)
add("STFTSpectrogram", "", floats(16, 1), frame_length=8, frame_step=4)

# Preprocessing of images
UNIT = (0, 1)
LABELED_IMAGES = {"images": IMAGES, "labels": floats(3, low=0)}
BOXES = {"boxes": floats(3, 4, low=0), "labels": integers(3)}
add("CenterCrop RandomCrop Resizing", "", IMAGES, height=3, width=2)
add("CenterCrop Resizing", "batch", floats(4, 3), height=2, width=2)
add("AutoContrast", "", IMAGES, value_range=UNIT)
add("Equalization", "", IMAGES, value_range=UNIT, bins=4)
add(
    "ContrastLimitedAdaptiveHistogramEqualization",
    "",
    IMAGES,
    value_range=UNIT,
    tile_grid_size=(2, 2),
)
add("CutMix MixUp Mosaic", "", LABELED_IMAGES)
add(
    "MaxNumBoundingBoxes",
    "",
    {"images": IMAGES, "bounding_boxes": BOXES},
    max_number=4,
    bounding_box_format="xywh",
)
add("AugMix", "", IMAGES, value_range=UNIT, num_chains=1, chain_depth=1)
add("RandAugment", "", IMAGES, value_range=UNIT, num_ops=1)
add(
    """RandomBrightness RandomColorDegeneration RandomContrast RandomElasticTransform RandomErasing
    RandomGaussianBlur RandomHue RandomInvert RandomSaturation RandomSharpness""",
    "",
    IMAGES,
    factor=(0.4, 0.8),
    value_range=UNIT,
)
add("RandomColorJitter", "", IMAGES, value_range=UNIT, brightness_factor=0.2, contrast_factor=0.2)
add("RandomFlip RandomGrayscale", "", IMAGES)
add("RandomPerspective", "", IMAGES, factor=(0.6, 0.9), scale=0.3)
add("RandomPosterization", "", IMAGES, factor=(2, 6), value_range=UNIT)
add("RandomRotation", "", IMAGES, factor=0.3)
add("RandomShear", "", IMAGES, x_factor=0.3, y_factor=0.3)
add("RandomTranslation RandomZoom", "", IMAGES, height_factor=0.3, width_factor=0.3)
add("Solarization", "", IMAGES, addition_factor=0.2, threshold_factor=0.5, value_range=UNIT)

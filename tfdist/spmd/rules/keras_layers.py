"""Rules that say whether a built-in Keras layer treats each sample alone.

A model that consists only of such layers can run on shards as it is, and need not be traced on the
global batch. Each rule takes a layer and the ranks of its input tensors.

A layer without a rule, such as one that a newer Keras has added, is partitioned operation by
operation like the user's code. tests/spmd/test_independent_layers.py checks the rules numerically.
"""

from __future__ import annotations

from collections.abc import Iterator

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import has_user_code, holds_user_code
from tfdist.graph.user_code import is_keras_module
from tfdist.spmd.rules.keras_losses import is_per_sample_loss
from tfdist.spmd.rules.registry import keras_rule, KERAS_RULES, Ranks

_FUNCTIONS = (
    "activation",
    "recurrent_activation",
    "activity_regularizer",
    "_standardize",
    "_split",
)


def is_per_sample_model(model: keras.Model) -> bool:
    """Returns whether the rules prove that a model processes each sample independently.

    This checks the model's layers, and those of its losses that have no reduction.
    """
    if has_user_code(model):
        return False
    for loss in tf.nest.flatten(getattr(model, "loss", None)):
        # The result of an unreduced loss may not have one row for each sample.
        is_unreduced = getattr(loss, "reduction", "sum") in (None, "none")
        if is_unreduced and not is_per_sample_loss(loss, None):
            return False
    return _is_per_sample_layer(model, ())


def _is_per_sample_layer(layer: keras.layers.Layer, outer_ranks: Ranks) -> bool:
    """Returns whether a layer and its sublayers process each sample independently.

    `outer_ranks` are the input ranks of the layer that wraps this one.
    """
    is_per_sample = KERAS_RULES.get(type(layer).__name__)
    if is_per_sample is None or {"call", "predict_step"} & vars(layer).keys():
        return False
    if holds_user_code(layer):
        return False
    for name in _FUNCTIONS:
        function = getattr(layer, name, None)
        if callable(function) and not _is_per_sample_function(function):
            return False

    # Float8 layers scale by the maximum of the batch.
    if getattr(layer, "quantization_mode", None) == "float8":
        return False

    ranks = {*_input_ranks(layer), *outer_ranks}
    if 1 in ranks and hasattr(layer, "activation"):  # such as a softmax over the batch
        return False
    if not is_per_sample(layer, ranks):
        return False

    # Unlike the layers of a model, those of a wrapper have no record of their inputs.
    if isinstance(layer, keras.Model):
        ranks = set()
    elif isinstance(layer, keras.layers.TimeDistributed):
        ranks = {rank and rank - 1 for rank in ranks}
    inner_layers = layer._flatten_layers(include_self=False, recursive=False)
    return all(_is_per_sample_layer(inner, ranks) for inner in inner_layers)


def _input_ranks(layer: keras.layers.Layer) -> Iterator[int | None]:
    """Yields the ranks of the tensors that a layer was connected to, except for masks."""
    for node in getattr(layer, "_inbound_nodes", ()):
        for index, tensor in enumerate(tf.nest.flatten(node.input_tensors)):
            if index == 0 or getattr(tensor, "dtype", None) != "bool":
                yield tf.TensorShape(getattr(tensor, "shape", ())).rank


def _is_per_sample_function(function: object) -> bool:
    """Returns whether an activation or activity regularizer is a built-in that mixes no samples."""
    module = getattr(function, "__module__", None) or ""
    is_builtin = is_keras_module(module) and (".activations" in module or ".regularizers" in module)
    return is_builtin and "Orthogonal" not in type(function).__name__


def _spare_batch_axis(axes: object, ranks: Ranks) -> bool:
    # None stands for all axes. Depending on the rank, a negative axis may be the first.
    if axes is None or 1 in ranks:
        return False
    return all(axis > 0 or axis == -1 for axis in tf.nest.flatten(axes))


def _in_all_dimensions(templates: str) -> str:
    return " ".join(templates.replace("*", f"{rank}D") for rank in (1, 2, 3))


@keras_rule("Bidirectional Functional LayerGroup Pipeline PipelineModel Sequential")
@keras_rule("LinearModel SpectralNormalization StackedRNNCells TimeDistributed")
def _container(layer: keras.layers.Layer, ranks: Ranks) -> bool:
    """Accepts any container, since its sublayers are checked by their own rules."""
    return True


@keras_rule("Activation ActivityRegularization ELU LeakyReLU PReLU ReLU Rescaling ThresholdedReLU")
@keras_rule("Add Average Maximum Minimum Multiply Subtract")
@keras_rule("GaussianDropout GaussianNoise GroupedQueryAttention")
@keras_rule("CustomScaleLayer LayerScale StochasticDepth")  # of `keras.applications`
@keras_rule("ConvLSTMCell GRUCell LSTMCell SimpleRNNCell")
@keras_rule("Dense Embedding ReversibleEmbedding TernaryDense TextVectorization")
@keras_rule("Flatten Identity InputLayer Masking Permute RepeatVector Reshape STFTSpectrogram")
@keras_rule(_in_all_dimensions("AdaptiveAveragePooling* AveragePooling* GlobalAveragePooling*"))
@keras_rule(_in_all_dimensions("AdaptiveMaxPooling* GlobalMaxPooling* MaxPooling*"))
@keras_rule(_in_all_dimensions("Conv* Conv*Transpose SpatialDropout*"))
@keras_rule(_in_all_dimensions("Cropping* UpSampling* ZeroPadding*"))
@keras_rule("DepthwiseConv1D DepthwiseConv2D SeparableConv1D SeparableConv2D")
@keras_rule("LocallyConnected1D LocallyConnected2D RandomFourierFeatures")
def _in_any_setting(layer: keras.layers.Layer, ranks: Ranks) -> bool:
    return True


@keras_rule("BatchNormalization GroupNormalization LayerNormalization Normalization")
@keras_rule("Concatenate RMSNormalization Softmax SyncBatchNormalization UnitNormalization")
def _along_axis(layer: keras.layers.Layer, ranks: Ranks) -> bool:
    """Accepts a layer that does not work along the batch axis.

    That includes batch normalization, whose statistics are per replica by default.
    """
    return _spare_batch_axis(layer.axis, ranks)


@keras_rule("AlphaDropout Dropout")
def _dropout(layer: keras.layers.Layer, ranks: Ranks) -> bool:
    """Accepts dropout unless its `noise_shape` fixes the length of axis 0.

    A fixed length is either the global batch size, or 1, which shares one mask among the samples.
    """
    shape = layer.noise_shape
    return shape is None or (isinstance(shape, list | tuple) and list(shape[:1]) == [None])


@keras_rule("AdditiveAttention Attention")
def _attention_over_time(layer: keras.layers.Layer, ranks: Ranks) -> bool:
    """Accepts inputs with a time axis. Without one, samples would attend to each other."""
    return all(rank is not None and rank >= 3 for rank in ranks)


@keras_rule("Dot")
def _dot(layer: keras.layers.Layer, ranks: Ranks) -> bool:
    return _spare_batch_axis(layer.axes, ranks)


@keras_rule("MultiHeadAttention")
def _attention(layer: keras.layers.Layer, ranks: Ranks) -> bool:
    return layer._attention_axes is None or _spare_batch_axis(layer._attention_axes, ranks)


@keras_rule("EinsumDense")
def _einsum(layer: keras.layers.Layer, ranks: Ranks) -> bool:
    inputs, weights, outputs = layer.equation.replace("->", ",").split(",")
    return bool(inputs[0] == outputs[0] and inputs[0] not in weights)


@keras_rule("ConvLSTM1D ConvLSTM2D ConvLSTM3D CuDNNGRU CuDNNLSTM GRU LSTM RNN SimpleRNN")
def _recurrent(layer: keras.layers.Layer, ranks: Ranks) -> bool:
    return not layer.stateful and not getattr(layer, "time_major", False)


@keras_rule("CategoryEncoding Discretization HashedCrossing Hashing IntegerLookup StringLookup")
def _encoding(layer: keras.layers.Layer, ranks: Ranks) -> bool:
    """Refuses an input of rank 1 if the layer counts tokens.

    The layer would treat the whole vector as one sample.
    """
    return 1 not in ranks or layer.output_mode not in ("count", "multi_hot", "tf_idf")


@keras_rule("DenseFeatures SequenceFeatures")
def _feature_columns(layer: keras.layers.Layer, ranks: Ranks) -> bool:
    return not any(map(_has_normalizer, layer._feature_columns))


def _has_normalizer(column: object) -> bool:
    if getattr(column, "normalizer_fn", None):
        return True
    return any(map(_has_normalizer, getattr(column, "parents", ())))


@keras_rule("MelSpectrogram")
def _audio(layer: keras.layers.Layer, ranks: Ranks) -> bool:
    """Refuses unbatched audio, and output in decibels.

    Decibels are clipped relative to the maximum of the whole batch.
    """
    return 1 not in ranks and not layer.power_to_db


@keras_rule("AutoContrast CenterCrop ContrastLimitedAdaptiveHistogramEqualization")
@keras_rule("MaxNumBoundingBoxes Resizing Solarization")
@keras_rule("RandomBrightness RandomColorDegeneration RandomColorJitter RandomContrast RandomCrop")
@keras_rule("RandomElasticTransform RandomErasing RandomFlip RandomGaussianBlur RandomGrayscale")
@keras_rule("RandomHeight RandomHue RandomInvert RandomPerspective RandomPosterization")
@keras_rule("RandomRotation RandomSaturation RandomSharpness RandomShear RandomTranslation")
@keras_rule("RandomWidth RandomZoom")
def _image(layer: keras.layers.Layer, ranks: Ranks) -> bool:
    """Refuses an input of rank 3, which is one image and not a batch."""
    return 3 not in ranks

"""Small programs with each of Keras's layers and metrics that has state; without tfdist."""

import inspect

import keras
import numpy as np
from keras import layers

SEQUENCE, IMAGE, VOLUME = (4, 3), (8, 8, 3), (3, 4, 4, 2)
_WINDOWS = {"1D": SEQUENCE, "2D": IMAGE, "3D": VOLUME}


def _simple(name, *args, shape=SEQUENCE, **kwargs):
    return shape, lambda x: getattr(layers, name)(*args, **kwargs)(x)


def _attention(name, *args, **kwargs):
    return SEQUENCE, lambda x: getattr(layers, name)(*args, **kwargs)(x, x)


def _embedding(name):
    return SEQUENCE, lambda x: getattr(layers, name)(4, 2)(keras.ops.cast(4 * x, "int32"))


def _normalization(x):
    layer = layers.Normalization()
    layer.adapt(np.arange(24, dtype="float32").reshape(2, 4, 3))
    return layer(x)


LAYERS = {
    **{
        name.format(size): _simple(name.format(size), 2, 2, shape=shape)
        for size, shape in _WINDOWS.items()
        for name in ("Conv{}", "Conv{}Transpose", "DepthwiseConv{}", "SeparableConv{}")
    },
    **{
        f"ConvLSTM{size}": _simple(f"ConvLSTM{size}", 1, 2, shape=(2, *shape))
        for size, shape in _WINDOWS.items()
    },
    **{name: _simple(name, 2) for name in ("Dense", "TernaryDense", "GRU", "LSTM", "SimpleRNN")},
    **{
        name: _simple(name)
        for name in ("BatchNormalization", "LayerNormalization", "RMSNormalization", "PReLU")
    },
    **{
        name: (SEQUENCE, lambda x, name=name: layers.RNN(getattr(layers, name)(2))(x))
        for name in ("GRUCell", "LSTMCell", "SimpleRNNCell")
    },
    **{
        name: (SEQUENCE, lambda x, name=name: getattr(layers, name)(use_scale=True)([x, x]))
        for name in ("AdditiveAttention", "Attention")
    },
    "Bidirectional": (SEQUENCE, lambda x: layers.Bidirectional(layers.GRU(2))(x)),
    "EinsumDense": _simple("EinsumDense", "abc,cd->abd", (4, 2)),
    "Embedding": _embedding("Embedding"),
    "GroupNormalization": _simple("GroupNormalization", 1),
    "GroupQueryAttention": _attention("GroupQueryAttention", 2, 2, 1),
    "MultiHeadAttention": _attention("MultiHeadAttention", 2, 2),
    "Normalization": (SEQUENCE, _normalization),
    "ReversibleEmbedding": _embedding("ReversibleEmbedding"),
    "STFTSpectrogram": _simple(
        "STFTSpectrogram", "psd", 4, 2, 4, window=None, trainable=True, shape=(8, 1)
    ),
    "SpectralNormalization": (SEQUENCE, lambda x: layers.SpectralNormalization(layers.Dense(2))(x)),
    "StackedRNNCells": (SEQUENCE, lambda x: layers.RNN([layers.GRUCell(2), layers.GRUCell(2)])(x)),
    "TimeDistributed": (IMAGE, lambda x: layers.TimeDistributed(layers.BatchNormalization())(x)),
}
LAYERS = {name: program for name, program in LAYERS.items() if hasattr(layers, name)}
if "renorm" in inspect.signature(layers.BatchNormalization).parameters:
    LAYERS["renorm"] = _simple("BatchNormalization", renorm=True)

_FACTORS = (
    "AlphaDropout Dropout GaussianDropout GaussianNoise RandomBrightness RandomColorDegeneration "
    "RandomContrast RandomGrayscale RandomHue RandomInvert RandomRotation RandomSaturation "
    "RandomSharpness RandomZoom SpatialDropout2D"
)
_DEFAULTS = (
    "AugMix CutMix MixUp Mosaic RandAugment RandomElasticTransform RandomErasing RandomFlip "
    "RandomGaussianBlur RandomPerspective"
)
RANDOM_LAYERS = {
    **{name: _simple(name, 0.2, shape=IMAGE) for name in _FACTORS.split()},
    **{name: _simple(name, shape=IMAGE) for name in _DEFAULTS.split()},
    "RandomColorJitter": _simple("RandomColorJitter", hue_factor=0.2, shape=IMAGE),
    "RandomCrop": _simple("RandomCrop", 4, 4, shape=IMAGE),
    "RandomPosterization": _simple("RandomPosterization", 4, shape=IMAGE),
    "RandomShear": _simple("RandomShear", 0.2, shape=IMAGE),
    "RandomTranslation": _simple("RandomTranslation", 0.2, 0.2, shape=IMAGE),
    "Solarization": _simple("Solarization", 0.2, 0.2, shape=IMAGE),
    "SpatialDropout1D": _simple("SpatialDropout1D", 0.2),
    "SpatialDropout3D": _simple("SpatialDropout3D", 0.2, shape=VOLUME),
}
RANDOM_LAYERS = {name: program for name, program in RANDOM_LAYERS.items() if hasattr(layers, name)}
RANDOM_LAYERS["recurrent dropout"] = _simple("LSTM", 2, dropout=0.2, recurrent_dropout=0.2)


def other_layers_with_state():
    """Returns the layers that create weights or a generator, and are in no program."""
    covered = {getattr(layers, name, None) for name in [*LAYERS, *RANDOM_LAYERS]}
    # Base classes, other frameworks, and lookups, whose weights no step uses.
    others = "Layer RNN JaxLayer IntegerLookup StringLookup TFSMLayer"
    return [
        name
        for name, cls in inspect.getmembers(layers, inspect.isclass)
        if cls not in covered
        and name not in others.split()
        and any(word in inspect.getsource(cls) for word in ("add_weight(", "SeedGenerator("))
    ]


def _fit(model, x, y):
    history = model.fit(x, y, batch_size=4, epochs=2, shuffle=False, verbose=0).history
    return [history[key] for key in sorted(history)]


def train_layer(name, returns_seeds=False):
    keras.utils.set_random_seed(0)
    shape, apply = (LAYERS | RANDOM_LAYERS)[name]
    inputs = keras.Input(shape)
    model = keras.Model(inputs, layers.Dense(1)(layers.Flatten()(apply(inputs))))
    model.compile(keras.optimizers.SGD(1e-6 if returns_seeds else 0.01), "mae", jit_compile=False)
    x = np.random.default_rng(0).uniform(size=(16, *shape)).astype("float32")
    logs = _fit(model, x, np.arange(16.0))
    if returns_seeds:
        assert np.isfinite(logs).all()
        return [one.numpy()[1] for one in model.variables if one.name == "seed_generator_state"]
    return [*model.get_weights(), *logs]


def metric_names():
    """Returns the names of all metric classes that `compile` takes."""
    names = [name for name, _ in inspect.getmembers(keras.metrics, inspect.isclass)]
    return [name for name in names if name != "Metric"]


def train_metric(name):
    keras.utils.set_random_seed(0)
    arguments = {
        "IoU": {"num_classes": 3, "target_class_ids": [0, 1], "sparse_y_pred": False},
        "MeanIoU": {"num_classes": 3, "sparse_y_pred": False},
        "MeanMetricWrapper": {"fn": keras.losses.mean_absolute_error},
        "OneHotIoU": {"num_classes": 3, "target_class_ids": [0, 1]},
        "OneHotMeanIoU": {"num_classes": 3},
    }.get(name, {})
    metric = getattr(keras.metrics, name)(*([0.5] if "At" in name else []), **arguments)

    class Reduces(keras.Sequential):
        """`Mean` and `Sum` take one argument."""

        def compute_metrics(self, x, y, y_pred, sample_weight=None):
            self.metric.update_state(y_pred[:, 0])
            return self.get_metrics_result()

    is_reduction = name in ("Mean", "Sum")
    model = (Reduces if is_reduction else keras.Sequential)([layers.Dense(3, "softmax")])
    model.build((None, 4))
    if is_reduction:
        model.metric = metric
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(18, 4)).astype("float32"), rng.integers(0, 3, 18)
    is_sparse = name.startswith("Sparse") or name in ("IoU", "MeanIoU")
    loss = "sparse_categorical_crossentropy" if is_sparse else "categorical_crossentropy"
    model.compile("sgd", loss, metrics=None if is_reduction else [metric])
    return [
        *_fit(model, x, y if is_sparse else np.eye(3, dtype="float32")[y]),
        *model.get_weights(),
    ]

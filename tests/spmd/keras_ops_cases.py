"""Calls of every function of `keras.ops` that takes a tensor.

A case without a label works within each sample. The label `batch` marks a call along the batch
axis, `all` one over all axes, `pairs` one on all pairs of samples, and `weight` one with a
variable.
"""

import functools

import numpy as np
import tensorflow as tf

from tests.spmd.comparison import Batch, bind, floats, integers, samples, Sweep, Weight

EXCLUDED = {
    "bartlett": "cannot be traced: it uses a tensor as a Python bool",
    "convert_to_numpy": "cannot be traced",
    "dtype": "returns a string during tracing",
    "is_tensor": "returns a bool during tracing",
    "isin": "cannot be traced: it uses a tensor as a Python bool",
}

# Plain TensorFlow cannot trace these with an unknown batch size.
STATIC_ONLY = {
    # This one nests 48 conditionals, which takes over a minute to trace with gradients.
    "associative_scan-batch",
    "batch_normalization-batch",
    "cholesky-batch",
    "cholesky_inverse-batch",
    "det-batch",
    "eig-batch",
    "eigh-batch",
    "gcd",
    "glu-batch",
    "image.crop_images-batch",
    "image.elastic_transform-batch",
    "image.map_coordinates-batch",
    "image.reconstruct_patches-batch",
    "inv-batch",
    "lcm",
    "lstsq-batch",
    "lu_factor-batch",
    "matrix_power-batch",
    "pinv-batch",
    "qr-batch",
    "solve-batch",
    "solve_triangular-batch",
    "split-batch",
    "svd-batch",
    "tri",
    "unfold",
    "unstack-batch",
    "vectorize-batch",
    "vsplit-batch",
}

# Plain TensorFlow cannot differentiate these.
NO_GRADIENT = {
    "bincount-batch_weighted",
    "lu_factor-batch",
    "slice_update",
    "unique-batch",
}

# Keras 3.8 cannot trace these, or lacks an argument.
OLDER_FAILURES = {
    "associative_scan": RecursionError,
    "correlate-batch": TypeError,
    "histogram": AttributeError,
    "quantile": ValueError,
    "scatter_update-weight_add": TypeError,
    "searchsorted": TypeError,
    "solve": tf.errors.OperatorNotAllowedInGraphError,
    "sort-all": ValueError,
    "tril": TypeError,
    "triu": TypeError,
}

OPS = Sweep("ops", STATIC_ONLY, NO_GRADIENT, OLDER_FAILURES)


def add(names, label, *args, **kwargs):
    """Adds a case that calls each named function with these arguments."""
    OPS.add(names, label, lambda op, batch_size: bind(op, args, kwargs, batch_size))


def add_call(names, label, call, *args):
    """Adds a case that runs `call(op, *args)` for each named function."""

    def build(op, batch_size):
        return bind(functools.partial(call, op), args, {}, batch_size)

    OPS.add(names, label, build)


def add_axes(names, *args, **kwargs):
    """Adds cases along the last axis and along the batch axis."""
    add(names, "", *args, axis=-1, **kwargs)
    add(names, "batch", *args, axis=0, **kwargs)


def add_reduction(names, *args):
    """Adds cases along the last axis, along the batch axis and over all axes."""
    add_axes(names, *args)
    add(names, "all", *args, axis=None)


def add_binary(names, first, second):
    """Adds cases on two batches, sample by sample and broadcast against each other."""
    add(names, "", first, second)
    add_call(names, "pairs", lambda op, x, y: op(x[:, None], y[None]), first, second)


def count(x):
    return tf.shape(x)[0]


def positive_definite(rng, *shape):
    factor = rng.uniform(-0.4, 0.4, shape)
    # Distinct eigenvalues keep the gradients of decompositions well conditioned.
    diagonal = np.diag(np.arange(1, shape[-1] + 1))
    return (factor @ factor.swapaxes(-1, -2) + diagonal).astype("float32")


def draw_with_nans(rng, size):
    values = VECTORS.draw(rng, size)
    values[0, 1] = np.nan
    values[-1, 2] = np.nan
    return values


def draw_non_finite(rng, size):
    values = draw_with_nans(rng, size)
    values[0, 0] = np.inf
    values[-1, 3] = -np.inf
    return values


SCALARS = floats()
VECTORS = floats(4)
MATRICES = floats(3, 4)
WIDE_RANGE = floats(4, low=-4, high=4)
POSITIVE = floats(4, low=0.1, high=0.9)
SIGNALS = floats(16)
IMAGES = floats(4, 4, 3, low=0)
VOLUMES = floats(2, 4, 4, 1)
INTEGERS = integers(4)
DIVISORS = integers(4, low=1, high=7)
LABELS = samples([2, 0, 3, 2, 1], "int32")
BOOLEANS = samples([[1, 0, 1, 0], [1, 1, 1, 1], [1, 0, 0, 0], [0, 0, 0, 0], [1, 0, 1, 1]], bool)
# Reduced over the batch, some columns are decided by a single shard.
BOOLEAN_COLUMNS = samples(
    [[1, 0, 1, 0], [1, 0, 1, 1], [1, 0, 1, 0], [1, 0, 1, 0], [1, 0, 0, 0]], bool
)
TIES = samples([[1, 0, 1], [1, 2, 0], [0, 2, 0], [1, 0, 1], [0, 2, 2]], "float32")
WITH_NANS = Batch(draw_with_nans)
NON_FINITE = Batch(draw_non_finite)
COMPLEX = Batch(lambda rng, size: VECTORS.draw(rng, size).view("complex64"))
NEIGHBORS = Batch(lambda rng, size: np.roll(np.arange(size, dtype="int32"), 1))
SQUARES = Batch(lambda rng, size: positive_definite(rng, size, 3, 3))
# One square matrix, whose rows are the samples.
BATCH_SQUARE = Batch(lambda rng, size: positive_definite(rng, size, size))

# Elementwise functions
add(
    """abs absolute arcsinh arctan array cbrt ceil celu convert_to_tensor copy cos cosh deg2rad elu
    empty_like erf erfc exp exp2 expm1 fabs floor gelu hard_shrink hard_sigmoid hard_silu hard_tanh
    i0 leaky_relu log_sigmoid negative ones_like rad2deg relu relu6 round selu sigmoid sign signbit
    silu sin sinc sinh soft_shrink softplus softsign sparse_plus sparse_sigmoid square squareplus
    stop_gradient tanh tanh_shrink trunc zeros_like""",
    "",
    WIDE_RANGE,
)
add("arccos arcsin arctanh erfinv lgamma reciprocal rsqrt sqrt tan", "", POSITIVE)
add("log log10 log1p log2", "", POSITIVE)
add("arccosh", "", floats(4, low=1.5, high=3))
add("angle conj conjugate imag isreal real view_as_real", "", COMPLEX)
add("view_as_complex", "", floats(3, 2))
add("isfinite isinf isnan isneginf isposinf", "", NON_FINITE)
add("nan_to_num", "", NON_FINITE, posinf=2.0, neginf=-2.0)
add("bitwise_invert bitwise_not", "", INTEGERS)
add("logical_not", "", BOOLEANS)
add("cast", "", VECTORS, "float64")
add("saturate_cast", "", WIDE_RANGE, "uint8")
add("view", "", VECTORS, "int32")
add("clip", "", VECTORS, -0.5, 0.5)
add("threshold", "", VECTORS, 0.2, -1.0)
add("full_like", "", VECTORS, Weight(()))

ARITHMETIC = """add arctan2 copysign divide divide_no_nan float_power floor_divide fmax fmin fmod
    gammainc heaviside hypot logaddexp logaddexp2 maximum minimum mod multiply nextafter polar power
    subtract true_divide"""
add_binary(ARITHMETIC, POSITIVE, POSITIVE)
add(ARITHMETIC, "weight", POSITIVE, Weight((4,)))
add("add multiply", "leading_one", VECTORS, Weight((1, 4)))
add("add multiply", "higher_rank", VECTORS, Weight((3, 1, 4)))
add_binary("equal greater greater_equal isclose less less_equal not_equal", INTEGERS, INTEGERS)
add_binary("bitwise_and bitwise_or bitwise_xor gcd lcm", DIVISORS, DIVISORS)
add_binary("bitwise_left_shift bitwise_right_shift left_shift right_shift", DIVISORS, INTEGERS)
add_binary("logical_and logical_or logical_xor", BOOLEANS, BOOLEAN_COLUMNS)
add_binary("ldexp", VECTORS, INTEGERS)
add("where", "", BOOLEANS, VECTORS, VECTORS)
add("where", "weight", BOOLEANS, VECTORS, Weight((4,)))
add("select", "", [BOOLEANS, BOOLEAN_COLUMNS], [VECTORS, VECTORS])

# Reductions, scans and statistics
add_reduction("amax amin argmax argmin average logsumexp max mean median min", VECTORS)
add_reduction("cumprod cumsum norm prod ptp std sum var", VECTORS)
add_reduction("nanargmax nanargmin nancumprod nancumsum nanmax nanmean nanmedian", WITH_NANS)
add_reduction("nanmin nanprod nanstd nansum nanvar", WITH_NANS)
add_reduction("percentile", VECTORS, 30.0)
add_reduction("quantile", VECTORS, [0.3, 0.8])
add_reduction("nanpercentile", WITH_NANS, 30.0)
add_reduction("nanquantile", WITH_NANS, 0.3)
add_reduction("count_nonzero", INTEGERS)
add("all any", "", BOOLEANS, axis=1)
add("all any", "batch", BOOLEAN_COLUMNS, axis=0)
add("all any", "all", BOOLEANS)
add("argmax argmin argsort max min prod", "batch_ties", TIES, axis=0)
add("max mean sum", "batch_keepdims", MATRICES, axis=(0, 2), keepdims=True)
add("cumsum mean softmax", "batch_negative_axis", VECTORS, axis=-2)
add("average", "batch_weighted", VECTORS, axis=0, weights=POSITIVE)
add("allclose", "all", samples([1, 2, 1, 1, 1], "float32"), 1.0)
add("moments", "", VECTORS, axes=[1])
add("moments", "batch", VECTORS, axes=[0])
add("corrcoef cov", "pairs", VECTORS)
add_call("corrcoef cov", "batch", lambda op, x: op(tf.transpose(x)), VECTORS)
add_axes("diff trapezoid", VECTORS)
add("bincount", "", INTEGERS)
add("bincount", "batch", LABELS)
add("bincount", "batch_weighted", LABELS, weights=SCALARS, minlength=4)
add("histogram", "batch", SCALARS, bins=3)
add("histogram", "batch_range", SCALARS, bins=3, range=(-1.0, 1.0))
SEGMENTS = "segment_max segment_min segment_prod segment_sum"
add(SEGMENTS, "batch", VECTORS, samples([1, 0, 1, 1, 0], "int32"), num_segments=2)
add(SEGMENTS, "batch_sorted", VECTORS, samples([0, 1, 1, 1, 2], "int32"), sorted=True)

# Sorting and searching
add_reduction("argsort sort", VECTORS)
add_axes("argpartition", VECTORS, 1)
add("top_k", "", VECTORS, 2)
add("top_k", "batch", SCALARS, 2)
add("in_top_k", "", LABELS, VECTORS, 2)
add("nonzero where", "all", BOOLEANS)
add("unique", "all", INTEGERS, return_inverse=True, return_counts=True)
add("unique", "batch", TIES, axis=0)
add("digitize", "", VECTORS, [-0.5, 0.0, 0.5])
add("searchsorted", "", np.array([-0.5, 0, 0.5], "float32"), SCALARS)
add("searchsorted", "batch", samples([-0.8, -0.3, 0, 0.2, 0.7], "float32"), SCALARS)
add("unravel_index", "", LABELS, (2, 2))

# Shapes and layout
add("ndim ravel shape size", "all", MATRICES)
add("reshape", "", MATRICES, (-1, 2, 6))
add("reshape", "merge", MATRICES, (-1, 4))
add("reshape", "batch", MATRICES, (4, -1))
add("reshape", "straddle", MATRICES, (2, -1, 3))
add_axes("expand_dims unstack", VECTORS)
add("squeeze", "", floats(1, 4), axis=1)
add("squeeze", "all", floats(1, 4))
add("transpose", "", MATRICES, (0, 2, 1))
add("transpose", "batch", MATRICES)
add("moveaxis swapaxes", "", MATRICES, 1, 2)
add("moveaxis swapaxes", "batch", MATRICES, 0, 2)
add("rearrange", "", MATRICES, "b t c -> b (c t)")
add("rearrange", "batch", MATRICES, "b t c -> (t b) c")
add_call("broadcast_to", "", lambda op, x: op(x, (count(x), 4)), floats(1))
add_call("broadcast_to", "pairs", lambda op, x: op(x, (count(x), count(x))), SCALARS)
add_call("broadcast_to", "weight", lambda op, x, w: op(w, tf.shape(x)) * x, VECTORS, Weight((4,)))
add_reduction("flip", VECTORS)
add("fliplr", "", VECTORS)
add("flipud", "batch", VECTORS)
add_reduction("roll", VECTORS, 1)
add_reduction("repeat", VECTORS, 2)
add("repeat", "batch_counts", VECTORS, LABELS, axis=0)
add("rot90", "", MATRICES, axes=(1, 2))
add("rot90", "batch", MATRICES)
add("tile", "", VECTORS, (1, 2))
add("tile", "batch", VECTORS, (2, 1))
add("pad", "", VECTORS, ((0, 0), (1, 2)))
add("pad", "batch", VECTORS, ((1, 2), (0, 0)))
add("pad", "reflect", VECTORS, ((0, 0), (1, 1)), mode="reflect")
add("pad", "batch_reflect", VECTORS, ((1, 1), (0, 0)), mode="reflect")
add_axes("concatenate stack", [VECTORS, VECTORS])
add("concatenate", "batch_weight", [VECTORS, Weight((3, 4))])
add_reduction("append", VECTORS, VECTORS)
add("column_stack dstack hstack", "", [VECTORS, VECTORS])
add("hstack", "batch", [SCALARS, SCALARS])
add("vstack", "batch", [VECTORS, VECTORS])
add_axes("split", VECTORS, [1])
add("split", "equal", VECTORS, 2, axis=1)
add_axes("array_split", VECTORS, 2)
add("dsplit hsplit", "", MATRICES, [1])
add("vsplit", "batch", MATRICES, [1])
add("meshgrid", "pairs", SCALARS, SCALARS)
add("diag diagflat", "batch", SCALARS)
add("diag", "batch_matrix", VECTORS)
add("diagonal trace", "", MATRICES, axis1=1, axis2=2)
add("tril triu", "", MATRICES)
add("diagonal trace tril triu", "batch", VECTORS)
add("vander", "", SCALARS, 3)
add("vander", "batch", SCALARS)

# Indexing
add("get_item", "", MATRICES, np.s_[:, 1, ::2])
add("get_item", "ellipsis", MATRICES, np.s_[None, ..., 1:])
add("get_item", "batch", VECTORS, np.s_[1:])
add("get_item", "batch_last", VECTORS, -1)
add("get_item", "batch_reversed", VECTORS, np.s_[::-1])
add("get_item", "batch_strided", VECTORS, np.s_[::2])
add("get_item", "batch_mask", VECTORS, BOOLEANS)
add("slice", "", VECTORS, (0, 1), (-1, 2))
add("slice", "batch", VECTORS, (0, 0), (2, 4))
add("slice", "batch_offset", VECTORS, (1, 0), (-1, 4))
add("slice_update", "", VECTORS, (0, 1), floats(2))
add("slice_update", "batch", VECTORS, (1, 0), Weight((1, 4)))
add_reduction("take", VECTORS, np.array([1, 0, -1], "int32"))
add("take", "batch_neighbors", VECTORS, NEIGHBORS, axis=0)
add("take", "pairs", VECTORS, LABELS, axis=1)
add("take", "weight", Weight((4, 3)), INTEGERS, axis=0)
add_axes("take_along_axis", VECTORS, integers(4, high=2))
add("scatter", "batch", integers(1), VECTORS, (4, 4))
add("scatter_update", "batch", VECTORS, [[1]], Weight((1, 4)))
add("scatter_update", "weight", Weight((6, 4)), samples([[3], [0], [5], [1], [2]]), VECTORS)
add("scatter_update", "weight_add", Weight((4, 4)), integers(1), VECTORS, reduction="add")
add_axes("multi_hot one_hot", INTEGERS, 4)

# Tensors made from the batch size or from samples
add_call(
    "arange ones zeros empty", "batch", lambda op, x: op(count(x), dtype="float32") + x, SCALARS
)
add_call("tri", "batch", lambda op, x: op(x.shape[0]) @ x, VECTORS)
add_call("eye identity", "batch", lambda op, x: op(count(x)) @ x, VECTORS)
add_call("blackman hamming hanning", "batch", lambda op, x: op(count(x)) * x, SCALARS)
add_call("kaiser", "batch", lambda op, x: op(count(x), 2.0) * x, SCALARS)
add_call("full", "batch", lambda op, x, w: op(tf.shape(x), w) * x, VECTORS, Weight(()))
add("geomspace", "batch", POSITIVE, POSITIVE, 3)
add_axes("linspace logspace", POSITIVE, POSITIVE, 3)

# Products
add("dot matmul", "weight", VECTORS, Weight((4, 3)))
add("dot matmul", "weight_3d", MATRICES, Weight((4, 3)))
add("matmul", "", MATRICES, floats(4, 2))
add_call("dot matmul", "batch", lambda op, x, y: op(tf.transpose(x), y), VECTORS, VECTORS)
add_call("dot matmul", "pairs", lambda op, x, y: op(x, tf.transpose(y)), VECTORS, VECTORS)
add("cdist kron outer", "weight", VECTORS, Weight((3, 4)))
# Keras also traces an elementwise product of the operands, so their static shapes must broadcast.
add("inner", "weight", MATRICES, Weight((3, 4)))
add("cdist inner kron outer", "pairs", VECTORS, VECTORS)
add("cdist", "", MATRICES, MATRICES)
add("correlate inner vdot", "batch", SCALARS, SCALARS)
add("tensordot", "weight", MATRICES, Weight((3, 4, 2)))
add("tensordot", "batch", MATRICES, VECTORS, axes=([0], [0]))
add("einsum", "", "bij,bj->bi", MATRICES, VECTORS)
add("einsum", "weight", "...j,jk->k...", MATRICES, Weight((4, 2)))
add("einsum", "batch", "bi,bj->ij", VECTORS, VECTORS)
add("einsum", "pairs", "ai,bi->ab", VECTORS, VECTORS)
add("einsum", "batch_diagonal", "ii->i", BATCH_SQUARE)
add("cross", "", floats(3), floats(3))

# Linear algebra
OF_A_MATRIX = "cholesky cholesky_inverse det eig eigh inv logdet matrix_rank pinv qr slogdet svd"
add(OF_A_MATRIX, "", SQUARES)
add(OF_A_MATRIX, "batch", BATCH_SQUARE)
# On TensorFlow, `lu_factor` takes only one matrix.
add("lu_factor", "batch", BATCH_SQUARE)
add("matrix_power", "", SQUARES, 2)
add("matrix_power", "batch", BATCH_SQUARE, 2)
add("solve solve_triangular", "", SQUARES, MATRICES)
add("lstsq solve solve_triangular", "batch", BATCH_SQUARE, VECTORS)

# Signals
add("fft", "", (VECTORS, VECTORS))
add("fft", "batch", (SCALARS, SCALARS))
add("fft2 ifft2", "", (MATRICES, MATRICES))
add("fft2 ifft2", "batch", (VECTORS, VECTORS))
add("rfft", "", VECTORS)
add("rfft", "batch", SCALARS)
add("irfft", "", (VECTORS, VECTORS))
add("irfft", "batch", (SCALARS, SCALARS))
add("extract_sequences", "", SIGNALS, 4, 2)
add("extract_sequences", "batch", SCALARS, 2, 1)
add("stft", "", SIGNALS, 4, 2, 4)
add("stft", "batch", SCALARS, 2, 1, 2)
add("istft", "", (floats(4, 3), floats(4, 3)), 4, 2, 4)
add("istft", "batch", (floats(3), floats(3)), 4, 2, 4)

# Neural networks
add_reduction("log_softmax softmax", VECTORS)
add_axes("layer_normalization normalize rms_normalization sparsemax", VECTORS)
add("layer_normalization rms_normalization", "weight", VECTORS, Weight((4,)))
add("glu", "", VECTORS)
add_call("glu", "batch", lambda op, x: op(tf.reshape(x, (-1, 2)), axis=0), VECTORS)
add("batch_normalization", "", VECTORS, Weight((4,)), Weight((4,)), axis=-1)
add("batch_normalization", "batch", VECTORS, SCALARS, floats(low=0.5), axis=0)
add("adaptive_average_pool adaptive_max_pool average_pool max_pool", "", IMAGES, 2)
add_call("average_pool max_pool", "batch", lambda op, x: op(x[None], 2, 1), MATRICES)
add("conv conv_transpose depthwise_conv", "", IMAGES, Weight((2, 2, 3, 3)), strides=1)
add("conv", "dilated", IMAGES, Weight((2, 2, 3, 2)), dilation_rate=2)
add("conv", "batch_kernel", Weight((1, 6, 3)), MATRICES)
add_call(
    "conv conv_transpose depthwise_conv",
    "batch",
    lambda op, x, w: op(x[None], w, strides=1),
    MATRICES,
    Weight((2, 2, 4, 4)),
)
add("separable_conv", "", IMAGES, Weight((2, 2, 3, 1)), Weight((1, 1, 3, 2)))
add("depth_to_space space_to_depth unfold", "", floats(2, 2, 4), 2)
add("fold", "", floats(4, 4), (3, 3), 2)
HEADS = floats(3, 2, 4)
add("dot_product_attention", "", HEADS, HEADS, HEADS)
add("dot_product_attention", "causal", HEADS, HEADS, HEADS, is_causal=True)
add_call("dot_product_attention", "batch", lambda op, x: op(x[None], x[None], x[None]), MATRICES)
add("binary_crossentropy categorical_crossentropy", "", POSITIVE, POSITIVE)
add("binary_crossentropy categorical_crossentropy", "logits", POSITIVE, VECTORS, from_logits=True)
add("categorical_crossentropy", "batch", POSITIVE, VECTORS, from_logits=True, axis=0)
add("sparse_categorical_crossentropy", "", LABELS, POSITIVE)
add("sparse_categorical_crossentropy", "logits", integers(3), MATRICES, from_logits=True)
add_call(
    "sparse_categorical_crossentropy",
    "batch",
    lambda op, x: op(tf.constant([0, 1, 1, 0]), tf.transpose(x)),
    POSITIVE,
)
add("psnr", "all", IMAGES, IMAGES, 1.0)
LENGTHS = samples([4, 3, 3, 4, 3], "int32")
add("ctc_loss", "", integers(2, low=1), floats(4, 4), integers(low=1, high=3), LENGTHS)
add("ctc_decode", "", floats(4, 4), LENGTHS)
add("ctc_decode", "beam", floats(4, 4), LENGTHS, strategy="beam_search", beam_width=2)

# Images. Without a batch dimension, the samples are the rows of one image.
ONE_IMAGE = floats(4, 3, low=0)
for label, images in [("", IMAGES), ("batch", ONE_IMAGE)]:
    add("image.hsv_to_rgb image.rgb_to_grayscale image.rgb_to_hsv", label, images)
    add("image.crop_images image.pad_images", label, images, 1, 1, 0, 1)
    add("image.elastic_transform", label, images, alpha=1.0, sigma=0.5, seed=1)
    add("image.extract_patches", label, images, 2)
    add("image.gaussian_blur", label, images)
    add("image.resize", label, images, (3, 6))
    add("image.ssim", label, images, images, filter_size=2)
for interpolation in ["nearest", "bicubic", "lanczos3"]:
    add("image.resize", interpolation, IMAGES, (3, 6), interpolation)
add("image.sobel_edges", "", IMAGES)
add("image.extract_patches_3d", "", VOLUMES, 2)
add("image.extract_patches_3d", "batch", IMAGES, 2)
add("image.reconstruct_patches", "", floats(2, 2, 4), (2, 2))
add("image.reconstruct_patches", "batch", floats(2, 4), (2, 2))
SHEAR = np.array([1, 0.2, 0.3, 0.1, 1, 0.4, 0, 0], "float32")
add_call("image.affine_transform", "", lambda op, x, y: op(x, y / 20 + SHEAR), IMAGES, floats(8))
add("image.affine_transform", "shared", IMAGES, SHEAR)
add("image.affine_transform", "batch", ONE_IMAGE, SHEAR)
CORNERS = np.array([[0, 0], [0, 3], [3, 0], [3, 3]], "float32")
MOVED_CORNERS = Batch(lambda rng, size: CORNERS + floats(4, 2).draw(rng, size) / 4)
add("image.perspective_transform", "", IMAGES, MOVED_CORNERS, MOVED_CORNERS)
add("image.perspective_transform", "batch", ONE_IMAGE, CORNERS, CORNERS + 0.3)
add("image.map_coordinates", "batch", VECTORS, Weight((2, 3)), 1)
add_call(
    "image.map_coordinates",
    "weight",
    lambda op, x, w: op(w, tf.transpose(x), 1),
    floats(2, low=0),
    Weight((3, 3)),
)
SCALE = np.array([1.5, 0.8], "float32")
add_call(
    "image.scale_and_translate",
    "",
    lambda op, x: op(x, (x.shape[0], 3, 3), SCALE, SCALE / 4, (1, 2), "linear"),
    MATRICES,
)
add("image.scale_and_translate", "batch", VECTORS, (3, 3), SCALE, SCALE / 4, (0, 1), "linear")


# Control flow and function transformations
def center(x):
    return tf.sin(x - tf.reduce_mean(x, axis=0))


def accumulate(carry, x):
    carry = tf.tanh(carry + x)
    return carry, carry


def add_transformations(label, fn):
    """Adds cases that run `fn` in a branch, a loop or a derivative."""

    def cond(op, x, weight):
        return op(weight > 0, lambda: fn(x) * weight, lambda: x)

    def switch(op, x, weight):
        return op(tf.cast(weight > 0, "int32"), [tf.cos, fn], x)

    def fori_loop(op, x, weight):
        return op(0, 2, lambda index, y: fn(y) * weight, x)

    def while_loop(op, x, weight):
        return op(lambda index, y: index < 2, lambda index, y: (index + 1, fn(y) * weight), (0, x))

    def custom_gradient(op, x, weight):
        return op(lambda y: (2 * y, lambda upstream: fn(upstream)))(x * weight)

    def grad(op, x, weight):
        return op(lambda y: tf.reduce_sum(fn(y * weight)))(x)

    def jvp(op, x, weight):
        return op(fn, (x,), (x * weight,))

    for call in [cond, switch, fori_loop, while_loop, custom_gradient, grad, jvp]:
        add_call(call.__name__, label, call, VECTORS, Weight(()))


def branch_on_maximum(op, x):
    return op(tf.reduce_max(x) > 2, lambda: tf.sin(x), lambda: x)


def halve_until_small(op, x):
    return op(lambda y: tf.reduce_max(y) > 1, lambda y: (y / 2,), (x,))


add_transformations("", tf.sin)
add_transformations("batch", center)
ONE_OUTLIER = samples([0.5, 3, 0.2, 1.5, 0.1], "float32")
add_call("cond", "batch_predicate", branch_on_maximum, ONE_OUTLIER)
add_call("while_loop", "batch_predicate", halve_until_small, ONE_OUTLIER)
add("map vectorized_map", "", center, VECTORS)
add_call("map vectorized_map", "batch", lambda op, x: op(center, tf.transpose(x)), VECTORS)
# On TensorFlow, `vectorize` raises an error unless the signature covers every axis.
add_call("vectorize", "batch", lambda op, x: op(center, signature="(n,m)->(n,m)")(x), VECTORS)
add_call("scan", "", lambda op, x, y: op(accumulate, x, tf.transpose(y)), SCALARS, VECTORS)
add("scan", "batch", accumulate, Weight((4,)), VECTORS)
add("associative_scan", "", tf.add, floats(3), axis=1)
add("associative_scan", "batch", tf.add, VECTORS, axis=0)

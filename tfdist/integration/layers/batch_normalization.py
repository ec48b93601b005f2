"""Patches that decide whether batch normalization uses each replica's samples or all."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Sequence

import tensorflow as tf
from tensorflow.core.function.polymorphism.function_cache import FunctionContext
from tensorflow.python.eager.polymorphic_function import function_context

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import is_ours
from tfdist.errors import UnsupportedStepError
from tfdist.spmd.markers import local_mean, replicated, with_sharded_gradient
from tfdist.step.global_batch.tracing import is_tracing_globally
from tfdist.step.replicas import current_step, in_replica, step_context

Moments = tuple[tf.Tensor, tf.Tensor]


@patch(
    "On the global batch every batch normalization would be synchronized, and on replicas only "
    "those that were created so. A nested `tf.function` would keep the choice of its first trace.",
    targets={
        "keras.layers.BatchNormalization": ["call", "_moments"],
        "tf.compat.v1.nn": ["fused_batch_norm"],
        "tensorflow.python.eager.polymorphic_function.function_context": ["make_function_context"],
    },
)
def patch_batch_normalization(patch: Patch) -> None:
    """Synchronizes a layer if it is `synchronized`, or `tfdist.step.batch_norm` says so."""
    owner = next(cls for cls in keras.layers.BatchNormalization.__mro__ if "call" in vars(cls))
    patch.set(owner, "call", _choosing_statistics(owner.call))
    make_context = _separating_traces(function_context.make_function_context)
    patch.set(function_context, "make_function_context", make_context)
    original = owner._moments

    def keras_3_moments(self: keras.layers.Layer, inputs: tf.Tensor, mask: tf.Tensor) -> Moments:
        axes = list(range(len(inputs.shape)))
        del axes[self.axis]
        # On replicas, Keras does not synchronize masked statistics. Its other synchronized ones
        # cancel in float32, which is left only to a layer that has asked for them itself.
        is_synchronized = self.synchronized and in_replica()
        is_replaced = is_synchronized and (mask is not None or step_context().syncs_batch_norm)
        if not (is_tracing_globally() or is_replaced) or 0 not in axes:
            return original(self, inputs, mask)
        return _moments(self, inputs, axes, mask, keep_dims=False)

    def keras_2_moments(
        self: keras.layers.Layer,
        inputs: tf.Tensor,
        reduction_axes: Sequence[int],
        keep_dims: bool,
        mask: tf.Tensor | None = None,
    ) -> Moments:
        if not is_tracing_globally() or 0 not in reduction_axes:
            return original(self, inputs, reduction_axes, keep_dims, mask)
        return _moments(self, inputs, reduction_axes, mask, keep_dims=keep_dims)

    moments = keras_3_moments if KERAS_3 else keras_2_moments
    patch.set(owner, "_moments", tf.autograph.experimental.do_not_convert(moments))
    if not KERAS_3:
        for module in (tf.compat.v1.nn, tf.compat.v2.compat.v1.nn):
            patch.set(module, "fused_batch_norm", _unfusing(module.fused_batch_norm))


def _separating_traces(make: Callable[..., FunctionContext]) -> Callable[..., FunctionContext]:
    """Wraps the cache key of `tf.function`, so that steps that synchronize get their own traces.

    So does the global trace, whose device a replica may have too.
    """

    @functools.wraps(make)
    def make_context(*args: object, **kwargs: object) -> FunctionContext:
        key = make(*args, **kwargs)
        replica = tf.distribute.get_replica_context()
        if replica is None or not is_ours(replica.strategy):
            return key
        kind = step_context().syncs_batch_norm, is_tracing_globally()
        return key._replace(context=(key.context, kind)) if any(kind) else key

    return make_context


def _is_per_replica(layer: keras.layers.Layer) -> bool:
    return is_tracing_globally() and not layer.synchronized and not step_context().syncs_batch_norm


def _report_update(layer: keras.layers.Layer) -> None:
    step = step_context().step if is_ours(tf.distribute.get_strategy()) else None
    if step is not None:
        step.on_normalization(layer)


def _nested_error(layer: keras.layers.Layer, cause: UnsupportedStepError) -> UnsupportedStepError:
    """Returns the error for a layer in a nested graph, where replicas cannot communicate."""
    is_short = current_step().syncs_for_short_batch
    batch = "a short batch" if is_short else "this step"
    remedy = ", or batch with drop_remainder=True" if is_short else ""
    return UnsupportedStepError(
        f"Batch normalization is synchronized for {batch}, but a step that runs on shards cannot "
        "do that inside a nested tf.function, a tf.while_loop or some uses of tf.cond. Move the "
        f"layer out of it{remedy}. To keep each replica's statistics, give the strategy "
        "sync_batch_norm=False.",
        layer=layer.name,
        **cause.received,
    )


def _choosing_statistics(normalize: Callable[..., tf.Tensor]) -> Callable[..., tf.Tensor]:
    @functools.wraps(normalize)
    def call(
        self: keras.layers.Layer, inputs: tf.Tensor, *args: object, **kwargs: object
    ) -> tf.Tensor:
        if self.trainable and kwargs.get("training", args[0] if args else None) is True:
            _report_update(self)
        is_training = self.trainable and kwargs.get("training") is not False
        if is_training and isinstance(inputs, tf.Tensor) and _is_per_replica(self):
            # The gradient of a replica's statistics must be a sum over its own samples.
            outputs = normalize(self, with_sharded_gradient(inputs), *args, **kwargs)
            return with_sharded_gradient(outputs)
        if in_replica() and step_context().syncs_batch_norm and not current_step().is_whole_batch:
            # The saved model must keep its configuration, so synchronize a shallow copy of the
            # layer.
            synchronized = object.__new__(type(self))
            vars(synchronized).update(vars(self), synchronized=True, fused=False)
            try:
                return normalize(synchronized, inputs, *args, **kwargs)
            except UnsupportedStepError as error:
                if self.synchronized or "graph" not in error.received:
                    raise
                raise _nested_error(self, error) from None
        return normalize(self, inputs, *args, **kwargs)

    # Keras 2 does not follow `__wrapped__`, and would convert this by AutoGraph.
    call.__signature__ = inspect.signature(normalize)  # type: ignore[attr-defined]
    call.autograph_info__ = None  # type: ignore[attr-defined]
    return call


def _moments(
    layer: keras.layers.Layer,
    inputs: tf.Tensor,
    axes: Sequence[int],
    mask: tf.Tensor | None,
    *,
    keep_dims: bool,
) -> Moments:
    """Returns a layer's mean and variance within the global trace, or synchronized ones."""
    compute = _local_moments if _is_per_replica(layer) else _global_moments
    mean, variance = compute(inputs, axes, mask)
    if keep_dims:
        return mean, variance
    return tf.squeeze(mean, axes), tf.squeeze(variance, axes)


def _global_moments(inputs: tf.Tensor, axes: Sequence[int], mask: tf.Tensor | None) -> Moments:
    """Returns the mean and variance of the global batch, by one all-reduce in each pass.

    The variance is E[x^2] - E[x]^2, whose terms cancel in float32. So each sample's own moments are
    computed as usual, and only those few numbers are combined in float64.
    """
    inner = [axis for axis in axes if axis != 0]
    if mask is None:
        mean, variance = inputs, None
        if inner:
            mean, variance = tf.nn.moments(inputs, inner, keepdims=True)
        mean = tf.cast(mean, tf.float64)
        square = (
            tf.square(mean) if variance is None else tf.square(mean) + tf.cast(variance, tf.float64)
        )
        mean, square = _batch_means([mean, square], inputs)
    else:
        weights = tf.cast(tf.cast(mask, tf.bool)[..., None], tf.float64)
        values = tf.math.multiply_no_nan(tf.cast(inputs, tf.float64), weights)
        terms = [values, tf.square(values), tf.raw_ops.OnesLike(x=values) * weights]
        terms = [tf.reduce_mean(term, inner, keepdims=True) for term in terms]
        *sums, count = _batch_means(terms, inputs)
        mean, square = (tf.math.divide_no_nan(total, count) for total in sums)
    variance = square - tf.square(mean)
    variance -= tf.stop_gradient(tf.minimum(variance, 0))  # rounding may leave it negative
    return tf.cast(mean, inputs.dtype), tf.cast(variance, inputs.dtype)


def _batch_means(terms: Sequence[tf.Tensor], inputs: tf.Tensor) -> list[tf.Tensor]:
    """Averages tensors of one shape over the global batch, stacked so one collective serves all.

    Each has a row for each sample of `inputs`.
    """
    if is_tracing_globally():
        means = replicated(tf.reduce_mean(tf.stack(terms, -1), 0, keepdims=True))
    else:
        sums = tf.reduce_sum(tf.stack([*terms, tf.ones_like(terms[0])], -1), 0, keepdims=True)
        # With per-rank data, the samples of replicas may differ in length.
        size = inputs.shape[1:].num_elements() or tf.reduce_prod(tf.shape(inputs)[1:])
        sums = tf.distribute.get_replica_context().all_reduce(
            "SUM", sums * tf.cast(size, sums.dtype)
        )
        means = tf.math.divide_no_nan(sums[..., :-1], sums[..., -1:])
    return list(tf.unstack(means, len(terms), -1))


def _local_moments(inputs: tf.Tensor, axes: Sequence[int], mask: tf.Tensor | None) -> Moments:
    """Returns the mean and variance of each replica's samples, within the global trace."""

    def mean_of(values: tf.Tensor) -> tf.Tensor:
        if mask is None:
            return local_mean(tf.reduce_mean(values, axes, keepdims=True))
        is_valid = tf.broadcast_to(tf.cast(mask, tf.bool)[..., None], tf.shape(values))
        total = tf.reduce_mean(tf.where(is_valid, values, 0), axes, keepdims=True)
        ones = tf.raw_ops.OnesLike(x=values)  # sharded, even if the mask is not
        count = tf.reduce_mean(tf.where(is_valid, ones, 0), axes, keepdims=True)
        return tf.math.divide_no_nan(local_mean(total), local_mean(count))

    mean = mean_of(inputs)
    return mean, mean_of(tf.math.squared_difference(inputs, tf.stop_gradient(mean)))


def _unfusing(fused: Callable[..., object]) -> Callable[..., object]:
    """Wraps Keras 2's `fused_batch_norm`, to use plain operations where it is synchronized.

    Unlike the fused kernel, those operations can be partitioned over the replicas.
    """
    signature = inspect.signature(fused)

    @functools.wraps(fused)
    def batch_norm(*args: object, **kwargs: object) -> object:
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        named = bound.arguments
        if not (named["is_training"] and is_tracing_globally() and step_context().syncs_batch_norm):
            return fused(*args, **kwargs)

        x = tf.cast(named["x"], tf.float32)
        channels = named["data_format"].index("C")
        axes = [axis for axis in range(x.shape.rank) if axis != channels]
        mean, variance = _global_moments(x, axes, None)
        offset = tf.reshape(named["offset"], tf.shape(mean))
        scale = tf.reshape(named["scale"], tf.shape(mean))
        y = tf.nn.batch_normalization(x, mean, variance, offset, scale, named["epsilon"])

        count = tf.cast(tf.size(x) // tf.size(mean), tf.float32)
        mean = tf.reshape(mean, [-1])
        unbiased = tf.reshape(variance, [-1]) * count / tf.maximum(count - 1, 1.0)
        factor = named["exponential_avg_factor"]
        if factor not in (None, 1.0):
            mean = (1 - factor) * named["mean"] + factor * mean
            unbiased = (1 - factor) * named["variance"] + factor * unbiased
        return tf.cast(y, named["x"].dtype), mean, unbiased

    return batch_norm

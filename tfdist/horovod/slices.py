"""Makes Keras 3 apply the gradient of an embedding as Keras 2, and so Horovod, does.

Such a gradient is a `tf.IndexedSlices`. Keras 2 clips the slices, and then sums those with equal
indices. Keras 3 never sums them, so Adam would square each by itself. The all-reduce cannot sum
them either: a script or an optimizer that clips afterwards would see another norm. So every
optimizer of a Horovod script sums them itself, including a plain optimizer that is used with a
`DistributedGradientTape`.
"""

from __future__ import annotations

import functools

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.interception import merges_slices_itself
from tfdist._compat.patches import Patch, patch
from tfdist.comm.tensors import Gradient, merge_duplicates
from tfdist.graph.user_code import is_keras_module
from tfdist.optimizers.lars import LARS
from tfdist.strategy.one_api import api_in_use


@patch(
    "Keras 3 does not sum the slices of a gradient that have equal indices, so a Horovod script "
    "would train its embeddings differently.",
    targets={"keras.optimizers.Optimizer": ["_clip_gradients"]},
)
def patch_sparse_updates(patch: Patch) -> None:
    """Makes optimizers clip and then merge slices, between `init` and `shutdown`."""
    if merges_slices_itself():
        return
    original = keras.optimizers.Optimizer._clip_gradients

    @functools.wraps(original)
    def clip_and_merge(self: keras.optimizers.Optimizer, grads: list[Gradient]) -> list[Gradient]:
        slices = {i: one for i, one in enumerate(grads) if isinstance(one, tf.IndexedSlices)}
        if not slices or not api_in_use.is_horovod:
            return original(self, grads)
        # Given slices, `clipvalue` would clip their sum.
        values = [slices[i].values if i in slices else one for i, one in enumerate(grads)]
        clipped = list(original(self, values))
        for i, one in slices.items():
            clipped[i] = _merged(tf.IndexedSlices(clipped[i], one.indices, one.dense_shape), self)
        return clipped

    patch.set(keras.optimizers.Optimizer, "_clip_gradients", clip_and_merge)


def _merged(slices: tf.IndexedSlices, optimizer: keras.optimizers.Optimizer) -> Gradient:
    update_step = type(optimizer).update_step
    if update_step is keras.optimizers.SGD.update_step or isinstance(optimizer, LARS):
        return slices  # their updates are linear
    if is_keras_module(update_step.__module__):
        # These compute on the whole table anyway, whose shape is static, as XLA needs it.
        return tf.convert_to_tensor(slices)
    return merge_duplicates(slices)  # a user's optimizer may update only these rows

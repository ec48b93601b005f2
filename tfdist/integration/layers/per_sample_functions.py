"""Lets TensorFlow functions that loop over samples, such as `tf.map_fn`, run on shards.

These functions treat each sample alone by definition, but their loops hide that.
"""

import functools
import inspect
from collections.abc import Callable

import tensorflow as tf

from tfdist._compat.patches import Patch, patch
from tfdist.step.global_batch.per_sample import call_per_sample
from tfdist.step.global_batch.tracing import is_at_top_level, is_tracing_globally


@patch(
    "These functions loop over the samples, or index them by position, which no rule can shard.",
    targets={"tf": ["map_fn", "vectorized_map"], "tf.nn": ["ctc_loss"]},
)
def patch_per_sample_functions(patch: Patch) -> None:
    """Runs `tf.map_fn`, `tf.vectorized_map` and the dense CTC loss on each replica's shard."""
    patch.set(tf, "map_fn", _on_shards(tf.map_fn, "elems"))
    patch.set(tf, "vectorized_map", _on_shards(tf.vectorized_map, "elems"))
    ctc_loss = _on_shards(
        tf.nn.ctc_loss, "label_length", "logit_length", "labels", "logits", is_pure=True
    )
    patch.set(tf.nn, "ctc_loss", ctc_loss)


def _on_shards(
    original: Callable[..., object], *batched: str, is_pure: bool = False
) -> Callable[..., object]:
    """Wraps a function whose `batched` arguments have one row for each sample."""
    signature = inspect.signature(original)

    @functools.wraps(original)
    def wrapper(*args: object, **kwargs: object) -> object:
        if not (is_tracing_globally() and is_at_top_level()):
            return original(*args, **kwargs)
        bound = signature.bind(*args, **kwargs)
        function = functools.partial(original, **bound.arguments)
        bound.apply_defaults()
        samples = {name: bound.arguments[name] for name in batched}
        tensors = tf.nest.flatten(list(samples.values()))
        if bound.arguments.get("logits_time_major") or not _are_batches(tensors):
            return original(*args, **kwargs)
        return call_per_sample(
            function, ((), samples), original.__name__, is_declared=False, is_pure=is_pure
        )

    wrapper.autograph_info__ = None  # type: ignore[attr-defined]
    return wrapper


def _are_batches(tensors: list[tf.Tensor]) -> bool:
    """Returns whether axis 0 of the tensors seems to hold the samples.

    If axis 0 holds time steps instead, the loop over it needs no special handling to be sharded.
    """
    if not all(isinstance(tensor, tf.Tensor) and tensor.shape.rank for tensor in tensors):
        return False
    return tensors[0].shape[0] is None and None not in tensors[0].shape[1:2].as_list()

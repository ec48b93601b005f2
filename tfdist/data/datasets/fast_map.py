"""Versions of `map` and `scan` for tfdist's own functions, whose iterators start much faster.

TensorFlow optimizes the functions of a dataset whenever an iterator is created, which Keras 3 does
twice an epoch. That costs about 0.2 ms per op, and is most of the start-up time of the functions
that shard batches. TensorFlow does not optimize a function with the attribute
`experimental_ints_on_device`, so these functions set it. On the host, where datasets are read, the
attribute has no other effect.
"""

import inspect
from collections.abc import Callable, Hashable
from typing import Any

import tensorflow as tf
from tensorflow.python.data.ops import dataset_ops
from tensorflow.python.data.util import structure

# Handing an element to another thread takes longer than any of our functions. TensorFlow 2.15 lacks
# the second option.
_IN_CALLING_THREAD = {"use_inter_op_parallelism": False}
if "force_synchronous" in inspect.signature(tf.raw_ops.MapDataset).parameters:
    _IN_CALLING_THREAD["force_synchronous"] = True
# Traced functions with their output specs, shared by all datasets so that a later `fit` starts
# sooner.
_traced: dict[Hashable, tuple[Any, Any]] = {}


def fast_map(
    dataset: tf.data.Dataset, function: Callable[..., object], *key: Hashable
) -> tf.data.Dataset:
    """Maps a function sequentially, and passes it each element as one argument.

    `key` must hold everything that the function depends on, besides the element spec. The function
    is traced once per key, or on every call if there is no key.
    """
    traced, spec = _trace(function, (dataset.element_spec,), key)
    variant = tf.raw_ops.MapDataset(**_IN_CALLING_THREAD, **_arguments(dataset, traced, spec))
    return wrap_variant(variant, spec, dataset)


def fast_scan(
    dataset: tf.data.Dataset, state: tf.Tensor, function: Callable[..., object], *key: Hashable
) -> tf.data.Dataset:
    """Scans like `Dataset.scan`; see `fast_map` for `key`."""
    input_specs = (tf.TensorSpec.from_tensor(state), dataset.element_spec)
    traced, (_, spec) = _trace(function, input_specs, key)
    variant = tf.raw_ops.ScanDataset(initial_state=[state], **_arguments(dataset, traced, spec))
    return wrap_variant(variant, spec, dataset)


def wrap_variant(variant: tf.Tensor, spec: object, upstream: tf.data.Dataset) -> tf.data.Dataset:
    """Wraps the result of a raw op in a dataset that knows its input, as public methods do."""
    dataset = dataset_ops._VariantDataset(variant, spec)
    dataset._inputs = lambda: [upstream]
    return dataset


def _trace(
    function: Callable[..., object], inputs: tuple[object, ...], key: tuple[Hashable, ...]
) -> tuple[Any, Any]:
    """Traces a function on flat tensors, as datasets call it; also returns its output spec."""
    cache = _traced if key else {}
    full_key = (key, repr(inputs))
    specs = []

    def call(*tensors: tf.Tensor) -> list[tf.Tensor]:
        result = function(*structure.from_compatible_tensor_list(inputs, tensors))
        specs.append(structure.type_spec_from_value(result))
        return structure.to_tensor_list(specs[-1], result)

    if full_key not in cache:
        signature = structure.get_flat_tensor_specs(inputs)
        attributes = {"experimental_ints_on_device": True}
        traced = tf.function(
            call, input_signature=signature, autograph=False, experimental_attributes=attributes
        )
        cache[full_key] = traced.get_concrete_function(), specs[-1]
    return cache[full_key]


def _arguments(
    dataset: tf.data.Dataset, traced: tf.types.experimental.ConcreteFunction, spec: object
) -> dict[str, object]:
    return {
        "input_dataset": dataset._variant_tensor,
        "f": traced,
        "other_arguments": traced.captured_inputs,
        "output_types": structure.get_flat_tensor_types(spec),
        "output_shapes": structure.get_flat_tensor_shapes(spec),
        "preserve_cardinality": True,
    }

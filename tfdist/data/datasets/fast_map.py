"""Functions of ours in a dataset, which begin in a fraction of the time.

TensorFlow rewrites the functions of a dataset each time an iterator is made, which Keras 3 does twice an epoch. On 2 cores it took
0.2 ms an operation: 45 ms for the functions that divide batches, and 13 ms like this. It leaves those alone that are marked as
keeping integers on their device; on the host, where datasets are read, the mark changes nothing else.
"""

from collections.abc import Callable
from typing import Any

import tensorflow as tf
from tensorflow.python.data.ops import dataset_ops
from tensorflow.python.data.util import structure

_traced: dict[Any, tuple[Any, Any]] = {}


def map_plainly(dataset: tf.data.Dataset, function: Callable[[Any], Any], *key: Any) -> tf.data.Dataset:
    """Calls a function of ours for each element, which is one argument, one after the other.

    The key is all that the function depends on, besides the kind of elements, so that it is traced once for all datasets: who
    trains again begins sooner. Without one, it is traced anew.
    """
    traced, spec = _trace(function, (dataset.element_spec,), key)
    # In the thread that asks: to hand over an operation takes longer than any of ours.
    mapped = tf.raw_ops.MapDataset(
        input_dataset=dataset._variant_tensor, preserve_cardinality=True, use_inter_op_parallelism=False, **_common(traced, spec)
    )
    return made_of(mapped, spec, dataset)


def scan_plainly(dataset: tf.data.Dataset, state: Any, function: Callable[[Any, Any], Any], *key: Any) -> tf.data.Dataset:
    """Calls a function of ours with the state and an element; it returns the next state and what is put in the element's place."""
    traced, (_, spec) = _trace(function, (tf.TensorSpec.from_tensor(state), dataset.element_spec), key)
    scanned = tf.raw_ops.ScanDataset(
        input_dataset=dataset._variant_tensor, initial_state=[state], preserve_cardinality=True, **_common(traced, spec)
    )
    return made_of(scanned, spec, dataset)


def made_of(variant: Any, spec: Any, dataset: tf.data.Dataset) -> tf.data.Dataset:
    """What an operation has made of a dataset, which it knows, as the public methods' results do."""
    made = dataset_ops._VariantDataset(variant, spec)
    made._inputs = lambda: [dataset]
    return made


def _trace(function: Callable[..., Any], inputs: tuple[Any, ...], key: tuple[Any, ...]) -> tuple[Any, Any]:
    if not key:
        return _trace_anew(function, inputs)
    place = (key, repr(inputs))
    if place not in _traced:
        _traced[place] = _trace_anew(function, inputs)
    return _traced[place]


def _trace_anew(function: Callable[..., Any], inputs: tuple[Any, ...]) -> tuple[Any, Any]:
    """The function with its arguments and results as lists of tensors, as datasets call it, and what it returns."""
    returned: list[Any] = []

    def call(*tensors: Any) -> Any:
        result = function(*structure.from_compatible_tensor_list(inputs, tensors))
        returned.append(structure.type_spec_from_value(result))
        return structure.to_tensor_list(returned[-1], result)

    traced = tf.function(
        call,
        input_signature=structure.get_flat_tensor_specs(inputs),
        autograph=False,
        experimental_attributes={"experimental_ints_on_device": True},
    ).get_concrete_function()
    return traced, returned[-1]


def _common(traced: Any, spec: Any) -> dict[str, Any]:
    return {
        "f": traced,
        "other_arguments": traced.captured_inputs,
        "output_types": structure.get_flat_tensor_types(spec),
        "output_shapes": structure.get_flat_tensor_shapes(spec),
    }

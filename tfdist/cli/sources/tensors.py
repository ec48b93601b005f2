"""Finds a model's weights and saved activations by tracing, but not running, both passes."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import first_copy, model_variables, unwrap, variable_path
from tfdist.cli.sources.gradients import load_model
from tfdist.errors import InvalidArgumentError
from tfdist.graph.op_types import (
    RESHAPES,
    UNARY_IDENTITIES,
)
from tfdist.plans.memory import Layer, Size, Weight
from tfdist.spmd.independence import samples_like
from tfdist.spmd.placement import (
    as_multiple,
    Batch,
    Dim,
    Multiple,
    NotPartitionableError,
    REPLICATED,
    static_length,
)
from tfdist.spmd.program import Value
from tfdist.spmd.propagation import Propagation

_VIEWS = UNARY_IDENTITIES | RESHAPES
_SHAPES = ("Shape", "ShapeN", "Size", "Rank", "VariableShape")
_STATIC_BATCH_SIZE = 211  # for a model whose layers need a number
_BACKWARD = "tfdist_backward"


def trace_layers(
    name: str, sequence_length: int | None = None, lora_rank: int | None = None
) -> tuple[list[Layer], list[str]]:
    """Loads a model; returns its layers in execution order, and remarks on what was not counted."""
    with tf.device("CPU:0"):  # it may not fit into a GPU
        model = load_model(name)
        backbone = getattr(model, "backbone", model)
        if lora_rank and not hasattr(backbone, "enable_lora"):
            raise InvalidArgumentError(
                "--lora-rank needs a KerasHub model; other models store their LoRA settings in "
                "the file.",
                model=name,
            )
        if lora_rank:
            backbone.enable_lora(lora_rank)
        layers, remarks = layers_of(model, sequence_length)
    if hasattr(backbone, "enable_lora") and not lora_rank:
        remarks.append(
            "A KerasHub file does not record LoRA (pass --lora-rank) or individually frozen "
            "layers of its backbone."
        )
    return layers, remarks


def layers_of(
    model: keras.Model, sequence_length: int | None = None
) -> tuple[list[Layer], list[str]]:
    """Returns a model's layers in execution order, and remarks on what could not be counted.

    `sequence_length` stands for each unknown dimension of a sample.
    """
    variables = {
        id(first_copy(unwrap(variable)).handle): variable for variable in model_variables(model)
    }
    _check_traceable(model, variables.values(), sequence_length)
    samples = model.inputs[0].shape[0]
    try:
        function = _trace(model, samples, sequence_length)  # its graph is dismantled with it
    except InvalidArgumentError:
        if samples:
            raise
        samples = _STATIC_BATCH_SIZE
        function = _trace(model, samples, sequence_length)
    graph = function.graph
    sizes = _Sizes(graph, len(model.inputs), samples)
    operations = function.graph.get_operations()
    forward = operations[: operations.index(graph.get_operation_by_name(_BACKWARD))]
    saved = _saved(operations[len(forward) :], graph.outputs)

    handles = {id(outer): inner for outer, inner in graph.captures if id(outer) in variables}
    trained = set(map(id, model.trainable_variables))
    owners = {id(variable): layer for layer in _leaves(model) for variable in layer.variables}
    weights = {
        key: _weight(variable, id(variable) in trained, handles.get(key), sizes)
        for key, variable in variables.items()
    }
    keys = {inner.name: key for key, inner in handles.items()}

    layers = [Layer([], [], _input_and_target_bytes(model, sequence_length))]
    owner = None
    unknown = 0
    for op in forward:
        for key in [keys[tensor.name] for tensor in op.inputs if tensor.name in keys]:
            previous = owner
            owner = owners.get(id(variables[key]), owner)
            if previous is not None and owner is not previous:
                layers.append(Layer([], []))
            layers[-1].weights.append(weights[key])
        for size in _saved_sizes(op, saved, sizes):
            if size is None:
                unknown += 1
            else:
                layers[-1].saved.append(size)

    read = {weight for layer in layers for weight in layer.weights}
    layers[-1].weights.extend(weight for weight in weights.values() if weight not in read)
    if not unknown:
        return layers, []
    remark = (
        f"Activation memory is underestimated: {unknown} tensors of loops or of dynamic shape are "
        "left out."
    )
    return layers, [remark]


def _check_traceable(
    model: keras.Model, variables: Collection[tf.Variable], sequence_length: int | None
) -> None:
    """Refuses a model without weights or inputs, and a missing or needless sequence length."""
    if not variables or not getattr(model, "inputs", None):
        raise InvalidArgumentError(
            "--memory needs a model with weights that was built from a `keras.Input`.",
            model=model.name,
        )
    shapes = [tuple(tensor.shape) for tensor in model.inputs]
    if any(None in shape[1:] for shape in shapes) != bool(sequence_length):
        message = (
            "Pass --sequence-length if, and only if, a sample has a dimension of unknown size."
        )
        raise InvalidArgumentError(message, input_shapes=shapes, sequence_length=sequence_length)


def _saved_sizes(op: tf.Operation, saved: set[str], sizes: _Sizes) -> list[Size | None]:
    """Returns the size of each output that is kept for the backward pass; None if unknown."""
    if op.type in ("ReadVariableOp", "Const"):
        return []
    return [
        sizes.of(tensor)
        for tensor in op.outputs
        if tensor.name in saved and tensor.dtype != tf.resource and not _is_scratch(tensor)
    ]


def _input_and_target_bytes(model: keras.Model, sequence_length: int | None) -> int:
    """Estimates the size of one sample's inputs and targets."""
    input_bytes = _sample_bytes(model.inputs, sequence_length)
    output_bytes = _sample_bytes(model.outputs, sequence_length)
    # Targets have the size of the outputs; outputs larger than the inputs are usually logits, whose
    # targets are labels.
    return input_bytes + min(input_bytes, output_bytes)


def _sample_bytes(tensors: list[keras.KerasTensor], sequence_length: int | None) -> int:
    return sum(
        tf.as_dtype(tensor.dtype).size
        * math.prod(n or sequence_length or 1 for n in tensor.shape[1:])
        for tensor in tensors
    )


def _trace(
    model: keras.Model, samples: int | None, sequence_length: int | None
) -> tf.types.experimental.ConcreteFunction:
    def step(*tensors: tf.Tensor) -> list[tf.Tensor | None]:
        with tf.GradientTape() as tape:
            outputs = tf.nest.flatten(
                [call(tf.nest.pack_sequence_as(inputs, tensors)), model.losses]
            )
            # Like most losses, this one saves a tensor of the size of each output.
            losses = [
                tf.nn.l2_loss(tf.cast(tensor, tf.float32))
                for tensor in outputs
                if tensor.dtype.is_floating
            ]
        tf.no_op(_BACKWARD)
        return list(
            tape.gradient(losses, [unwrap(variable) for variable in model.trainable_variables])
        )

    def forward(batch: object) -> object:
        return model(batch, training=True)

    call = tf.autograph.to_graph(forward)  # as in `fit`, layers may branch on tensors
    inputs = model.inputs[0] if isinstance(model, keras.Sequential) else model.input
    specs = [
        tf.TensorSpec([samples, *(n or sequence_length for n in tensor.shape[1:])], tensor.dtype)
        for tensor in tf.nest.flatten(inputs)
    ]
    try:
        return tf.function(step, autograph=False).get_concrete_function(*specs)
    except (LookupError, TypeError, ValueError, tf.errors.OpError) as error:
        message = f"The model cannot be traced for samples of these shapes: {error}"
        raise InvalidArgumentError(
            message, shapes=[tuple(spec.shape[1:]) for spec in specs]
        ) from error


def _saved(backward: list[tf.Operation], gradients: list[tf.Tensor]) -> set[str]:
    """Names the tensors whose values the backward pass needs, once frozen weights are pruned."""
    needed = {_base(tensor).name for tensor in gradients}
    for op in reversed(backward):
        if op.type not in _SHAPES and any(tensor.name in needed for tensor in op.outputs):
            needed.update(_base(tensor).name for tensor in op.inputs)
    return needed


def _leaves(model: keras.Model) -> Iterator[keras.layers.Layer]:
    for layer in model.layers:
        if isinstance(layer, keras.Model):
            yield from _leaves(layer)
        else:
            yield layer


def _weight(
    variable: tf.Variable, is_trainable: bool, handle: tf.Tensor | None, sizes: _Sizes
) -> Weight:
    dtype = unwrap(variable).dtype
    readers = [] if handle is None else list(_readers(handle))
    results = [
        sizes.of(op.outputs[0]) if op.type in ("GatherV2", "ResourceGather") else None
        for op in readers
    ]
    lookups = [size for size in results if size] if all(results) else []
    is_embedding = (
        len(variable.shape) == 2 and variable_path(variable).rpartition("/")[2] == "embeddings"
    )
    return Weight(
        tuple(variable.shape), dtype.size, is_trainable, dtype.is_floating, is_embedding, lookups
    )


def _readers(tensor: tf.Tensor) -> Iterator[tf.Operation]:
    for op in tensor.consumers():
        if op.type in ("ReadVariableOp", "Identity"):
            yield from _readers(op.outputs[0])
        elif op.type not in _SHAPES:
            yield op


def _base(tensor: tf.Tensor) -> tf.Tensor:
    """Follows views back to the tensor that owns the buffer."""
    while tensor.op.type in _VIEWS:
        tensor = tensor.op.inputs[0]
    return tensor


def _is_scratch(tensor: tf.Tensor) -> bool:
    return bool(tensor.op.type.startswith("FusedBatchNorm") and tensor.value_index)


class _Sizes:
    """The sizes of a graph's tensors, as functions of the batch size.

    The first `num_inputs` arguments of the graph hold samples; `samples` is their static number.
    """

    def __init__(self, graph: tf.Graph, num_inputs: int, samples: int | None) -> None:
        batch = self._batch = Batch(0, samples)
        inputs = [samples_like(tensor, batch) for tensor in graph.inputs[:num_inputs]]
        inputs += map(Value.of, graph.inputs[num_inputs:])
        try:
            self._values = Propagation([batch]).values_of(graph, inputs)
        except NotPartitionableError:
            for value in inputs:
                value.placement = REPLICATED
            self._values = Propagation([batch], uses_rules=False).values_of(graph, inputs)

    def of(self, tensor: tf.Tensor) -> Size | None:
        """Returns the size of a tensor; None if it depends on more than the batch size."""
        value = self._values[id(tensor)]
        if value.shape is None or tensor.dtype == tf.variant:
            return None
        dims = list(value.shape)
        if dims and value.is_data and not value.has_batch_axis:
            # After an operation without a rule, and in static noise, samples usually come first.
            dims[0] = self._as_samples(dims[0])

        unit_bytes = tensor.dtype.size
        power = 0
        for dim in dims:
            if isinstance(dim, Multiple) and dim.batch != self._batch:
                dim = self._as_samples(dim)
            if isinstance(dim, Multiple):
                power += 1
                dim = dim.factor
            if dim is None:
                return None
            unit_bytes *= dim
        is_cast_weight = (
            tensor.op.type == "Cast" and _base(tensor.op.inputs[0]).op.type == "ReadVariableOp"
        )
        return Size(unit_bytes, power, is_cast_weight)

    def _as_samples(self, dim: Dim) -> Dim:
        length = static_length(dim)
        if length is not None:
            return as_multiple(length, self._batch) or length
        return dim or Multiple(self._batch)

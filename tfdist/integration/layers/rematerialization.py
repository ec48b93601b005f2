"""Makes `keras.RematScope` and `keras.remat` give the gradients of a model without them.

Keras hands a layer's `call` straight to `tf.recompute_grad`. That refuses keyword arguments in a
graph, and recomputes outside of the original call: dropout would draw another mask, moving
statistics would be updated twice, and `training` and mixed precision would be lost.
"""

from __future__ import annotations

import contextlib
import contextvars
import copy
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TypeVar

import tensorflow as tf
from tensorflow.python.eager import record

from tfdist._compat.keras_version import keras, keras_module
from tfdist._compat.older_keras import keras_3_before
from tfdist._compat.patches import Patch, patch
from tfdist.attached import Field, Record
from tfdist.errors import UnsupportedError
from tfdist.graph.traversal import with_nested
from tfdist.graph.writes import find_writes
from tfdist.spmd.effects import is_random, is_stateful

_Structure = TypeVar("_Structure")
# What a layer inherits from its callers, by the keys in Keras's global state.
_INHERITED = ("current_call_ctx", "autocast_scope")
# The forward passes that are running, the outermost first.
_running: contextvars.ContextVar[tuple[_Call, ...]] = contextvars.ContextVar(
    "tfdist_rematerialized", default=()
)


class _ScopeInfo(Record):
    """What tfdist attaches to a `StatelessScope`: whether it recomputes a forward pass."""

    is_recomputation = Field[bool](False)


def patch_rematerialization() -> None:
    """Patches the versions of Keras that are known to have the fault; 3.9 introduced the API."""
    if keras_3_before("3.17") and not keras_3_before("3.9"):
        _patch_remat()


@patch(
    "From Keras 3.9 to 3.16, rematerialization on TensorFlow fails on keyword arguments, and "
    "recomputes with other seeds and state than the forward pass had.",
    targets={
        "keras": ["remat"],
        "keras.src.backend.common.remat": ["remat"],
        "keras.Variable": ["assign"],
    },
)
def _patch_remat(patch: Patch) -> None:
    module = keras_module("src.backend.common.remat")
    original_assign = keras.Variable.assign

    @functools.wraps(module.remat)
    def remat(f: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(f)
        def rematerialized(*args: object, **kwargs: object) -> object:
            if not record.could_possibly_record() or _is_in_stateless_call():
                return f(*args, **kwargs)
            return _Call(f, args, kwargs).run()

        rematerialized.autograph_info__ = None  # type: ignore[attr-defined]
        return rematerialized

    @functools.wraps(original_assign)
    def assign(self: keras.Variable, value: object) -> object:
        for call in _running.get():
            call.before_assignment(self)
        return original_assign(self, value)

    patch.set(keras, "remat", remat)
    patch.set(module, "remat", remat)
    patch.set(keras.Variable, "assign", assign)


class _Call:
    """One call of a function, with all that the backward pass needs to repeat it.

    `tf.recompute_grad` sees only the floating-point tensors among the arguments and results.
    """

    def __init__(
        self, function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> None:
        self._function = function
        self._arguments = args, kwargs
        self._inherited = _read_inherited()
        self._earlier_values: dict[int, tuple[keras.Variable, tf.Tensor]] = {}
        self._owner = getattr(function, "__self__", function)
        self._has_run = False
        self._result: object = None

    def run(self) -> object:
        """Calls the function and returns its result; the backward pass will call it again."""
        inputs = _differentiable_in(self._arguments)
        if not inputs:  # nothing would delay the recomputation until the backward pass
            return self._call([])

        def compute(*tensors: tf.Tensor) -> list[tf.Tensor]:
            return self._recompute(tensors) if self._has_run else self._forward(tensors)

        outputs = tf.recompute_grad(compute)(*inputs)
        result = _with_differentiable(self._result, outputs)
        self._result = None  # or an eager tape would hold it
        return result

    def before_assignment(self, variable: keras.Variable) -> None:
        """Keeps the value that a variable had when the call began."""
        if id(variable) not in self._earlier_values:
            with _inheriting({"autocast_scope": None}):
                self._earlier_values[id(variable)] = variable, tf.convert_to_tensor(variable.value)

    def _call(self, tensors: Sequence[tf.Tensor]) -> object:
        args, kwargs = _with_differentiable(self._arguments, tensors)
        return self._function(*args, **kwargs)

    def _forward(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        self._has_run = True
        token = _running.set((*_running.get(), self))
        try:
            self._result = self._call(tensors)
        finally:
            _running.reset(token)
        return _differentiable_in(self._result)

    def _recompute(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Repeats the call on the earlier state, and discards what it assigns."""
        scope = keras.StatelessScope(collect_losses=True, initialize_variables=False)
        _ScopeInfo(scope).is_recomputation = True
        for update in self._earlier_values.values():
            scope.add_update(update)
        version = tf.compat.v1.get_default_graph().version
        with _inheriting(self._inherited), scope:
            outputs = _differentiable_in(self._call(tensors))

        if scope.losses:
            raise self._refusal("adds a loss, as an activity regularizer does")
        for variable, earlier in self._earlier_values.values():
            if variable.trainable:
                raise self._refusal(f"assigns the trainable weight {variable.path}")
            if scope.get_current_value(variable) is earlier:
                raise self._refusal(f"assigns {variable.path} only in its first call")
        for op in with_nested(_operations_since(version, outputs)):
            if op.type == "RngReadAndSkip" or (is_random(op.type) and is_stateful(op)):
                raise self._refusal("draws from `tf.random` instead of `keras.random`")
        if _assigns_plain_variable(self._owner, version):
            raise self._refusal("assigns a `tf.Variable` that `add_weight` has not created")
        return outputs

    def _refusal(self, reason: str) -> UnsupportedError:
        owner = self._owner
        return UnsupportedError(
            f"Recomputing this layer or function would give wrong gradients, since it {reason}. "
            "Leave it out, as with RematScope(mode='list_of_layers').",
            rematerialized=getattr(owner, "name", None) or getattr(owner, "__name__", repr(owner)),
        )


def _assigns_plain_variable(layer: object, version: int) -> bool:
    """Returns whether operations after a graph's version write a `tf.Variable` that a layer holds.

    A `StatelessScope` discards only assignments to Keras's variables. Other variables do not count,
    since collectives and other replicas may write theirs in between.
    """
    if tf.executing_eagerly() or not isinstance(layer, keras.Layer):
        return False
    held = keras.tree.flatten([list(vars(one).values()) for one in layer._flatten_layers()])
    variables = [part for part in held if isinstance(part, tf.Variable)]
    if not variables:
        return False
    copies = [one for variable in variables for one in getattr(variable, "values", [variable])]
    handles = {id(one.handle) for one in copies}
    added = [op for op in tf.compat.v1.get_default_graph().get_operations() if op._id > version]
    return any(id(write.handle) in handles for write in find_writes(added))


def _is_in_stateless_call() -> bool:
    """Returns whether a `StatelessScope`, other than that of a recomputation, is active.

    Tensors then stand in for the weights, and a later recomputation would not see those tensors.
    """
    scope = keras_module("src.backend.common.stateless_scope").get_stateless_scope()
    return scope is not None and not _ScopeInfo(scope).is_recomputation


def _read_inherited() -> dict[str, object]:
    state = keras_module("src.backend.common.global_state")
    # Copies, since each layer stores its `training` argument in the context.
    return {name: copy.copy(state.get_global_attribute(name)) for name in _INHERITED}


@contextlib.contextmanager
def _inheriting(values: Mapping[str, object]) -> Iterator[None]:
    state = keras_module("src.backend.common.global_state")
    before = {name: state.get_global_attribute(name) for name in values}
    for name, value in values.items():
        state.set_global_attribute(name, copy.copy(value))
    try:
        yield
    finally:
        for name, value in before.items():
            state.set_global_attribute(name, value)


def _is_differentiable(value: object) -> bool:
    return isinstance(value, tf.Tensor) and (value.dtype.is_floating or value.dtype.is_complex)


def _distinct_tensors(structure: object) -> dict[int, tf.Tensor]:
    """Returns the differentiable tensors by id, with their logits and those within composites."""
    leaves = tf.nest.flatten(structure)
    parts = [part for leaf in leaves for part in _parts_of(leaf)]
    parts += map(_logits_of, leaves)
    return {id(part): part for part in parts if _is_differentiable(part)}


def _parts_of(leaf: object) -> list[object]:
    is_composite = isinstance(leaf, tf.RaggedTensor | tf.SparseTensor)
    return tf.nest.flatten(leaf, expand_composites=is_composite)


def _logits_of(leaf: object) -> object:
    """Returns the logits that Keras has attached to the output of a softmax or sigmoid, or None.

    Without the logits, a crossentropy would clip the probabilities.
    """
    return getattr(leaf, "_keras_logits", None) if _is_differentiable(leaf) else None


def _differentiable_in(structure: object) -> list[tf.Tensor]:
    return list(_distinct_tensors(structure).values())


def _with_differentiable(structure: _Structure, tensors: Sequence[tf.Tensor]) -> _Structure:
    """Replaces what `_differentiable_in` returns by other tensors, keeping masks and logits."""
    masking = keras_module("src.backend.common.masking")
    replacements = dict(zip(_distinct_tensors(structure), tensors, strict=True))

    def replace(leaf: object) -> object:
        parts = _parts_of(leaf)
        if not any(id(part) in replacements for part in parts):
            return leaf
        parts = [replacements.get(id(part), part) for part in parts]
        new = tf.nest.pack_sequence_as(leaf, parts, expand_composites=True)
        if (mask := masking.get_keras_mask(leaf)) is not None:
            masking.set_keras_mask(new, mask)
        if (logits := replacements.get(id(_logits_of(leaf)))) is not None:
            new._keras_logits = logits
        return new

    return tf.nest.map_structure(replace, structure)


def _operations_since(version: int, outputs: Sequence[tf.Tensor]) -> set[tf.Operation]:
    """Returns the operations on which `outputs` depend, among those added after `version`.

    `version` is an earlier value of the current graph's `version`.
    """
    graph = tf.compat.v1.get_default_graph()
    found: set[tf.Operation] = set()
    pending = [tensor.op for tensor in outputs if tf.is_symbolic_tensor(tensor)]
    while pending:
        op = pending.pop()
        if op.graph is graph and op._id > version and op not in found:
            found.add(op)
            pending += [tensor.op for tensor in op.inputs]
    return found

"""Looks for the API of `tf.distribute` in a model's methods, where no trace can show its use.

The user's own variables and attributes count by their values, and never by their names.
"""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import user_classes
from tfdist.graph.user_code import is_library_module
from tfdist.per_replica.dataflow.replica_count import is_replica_count, is_tracked

_REPLICA_API = {"num_replicas_in_sync", "scale_regularization_loss", "replica_id_in_sync_group"}
_DEPENDS_ON_COUNT = _REPLICA_API | {"compute_average_loss", "topology"}
_DESCRIBES_SHARD = _REPLICA_API | {"is_chief", "local_rank"}
_MAX_CALL_DEPTH = 2


def mentions_replicas(call: Call | None) -> bool:
    """Returns whether a model's code mentions the number of replicas, or the id of its replica."""
    if call is None:
        return False
    # The script may have stored the count on the model, and may do so again when it changes.
    if any(map(is_tracked, vars(call.model).values())):
        return True
    return bool(_api_of(_methods(user_classes(call.model))) & _DEPENDS_ON_COUNT)


def mentions(call: Call | None, name: str) -> bool:
    """Returns whether a model or its layers use a library's function or attribute."""
    if call is None:
        return False
    classes: set[type] = set()
    for layer in call.model._flatten_layers():
        classes.update(user_classes(layer))
    return name in _api_of(_methods(classes))


def seems_written_for_replicas(call: Call, replicas: int) -> bool:
    """Returns whether a step uses the replica count, its own id or a collective."""
    names = _api_of(_step_methods(call))
    values = list(_values_in_step(call))
    if names & _DESCRIBES_SHARD:
        return True
    if "get_replica_context" in names and names & {"all_gather", "all_reduce"}:
        return True
    # Tensors and shapes have a `rank` too, so it counts only beside a strategy.
    if "rank" in names:
        has_strategy = any(isinstance(value, tf.distribute.Strategy) for value in values)
        if has_strategy or names & {"distribute_strategy", "get_strategy"}:
            return True
    return any(is_replica_count(value, replicas) for value in values)


def uses_number(call: Call, number: int) -> bool:
    """Returns whether a step reads a global or an attribute with this value."""
    for value in _values_in_step(call):
        # Comparing a tracked number itself would count as a use of the replica count.
        if isinstance(value, int) and not isinstance(value, bool) and int(value) == number:
            return True
    return False


def _methods(classes: Iterable[type]) -> Iterator[object]:
    for cls in classes:
        yield from vars(cls).values()


def _step_methods(call: Call) -> Iterator[object]:
    """Yields the user's overrides of the methods that a Keras method runs in each step."""
    if call.method.startswith("predict"):
        names = ["predict_step"]
    elif call.method in ("fit", "train_on_batch"):
        names = ["train_step", "compute_loss"]
    else:
        names = ["test_step", "compute_loss"]
    for name in names:
        if any(name in vars(cls) for cls in user_classes(call.model)):
            yield getattr(type(call.model), name)


def _values_in_step(call: Call) -> Iterator[object]:
    """Yields the globals and the attributes of the model that a step reads."""
    for method in _with_callees(_step_methods(call), depth=0):
        scope = {**method.__globals__, **vars(call.model)}
        for function in _with_callees([method]):
            yield from map(scope.get, _names(function.__code__))


def _api_of(members: Iterable[object]) -> set[str]:
    """Returns the names of the library functions and attributes that some methods may use."""
    names: set[str] = set()
    for function in _with_callees(members):
        names |= _foreign_attributes(function.__code__)
        if is_library_module(function.__module__ or ""):
            names.add(function.__name__)
    return names


def _with_callees(
    members: Iterable[object], depth: int = _MAX_CALL_DEPTH
) -> Iterator[FunctionType]:
    """Yields the functions among some values, and the global functions that those use."""
    for member in members:
        if isinstance(member, property):
            member = member.fget
        elif inspect.ismethod(member):
            member = member.__func__
        function = getattr(member, "python_function", member)  # of a `tf.function`
        if not isinstance(function, FunctionType):
            continue
        yield function
        if depth:
            callees = map(function.__globals__.get, _names(function.__code__))
            yield from _with_callees(callees, depth - 1)


def _with_nested(code: CodeType) -> list[CodeType]:
    return [code, *filter(inspect.iscode, code.co_consts)]


def _names(code: CodeType) -> set[str]:
    return {name for inner in _with_nested(code) for name in inner.co_names}


@functools.lru_cache(maxsize=1024)
def _foreign_attributes(code: CodeType) -> frozenset[str]:
    """Returns the attributes that code reads, except the user's attributes of `self`."""
    names = set()
    for inner in _with_nested(code):
        for previous, current in itertools.pairwise(dis.get_instructions(inner)):
            if current.opname not in ("LOAD_ATTR", "LOAD_METHOD", "IMPORT_FROM"):
                continue
            # Since Python 3.13, one instruction may load two variables.
            is_of_self = previous.argrepr.rpartition(" ")[2] == "self"
            if not is_of_self or hasattr(keras.Model, current.argval):
                names.add(current.argval)
    return frozenset(names)

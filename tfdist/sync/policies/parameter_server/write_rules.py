"""Lists what the traces of a step write, and refuses all that the server cannot merge."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NoReturn

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import first_copy, is_internal, is_variable, unwrap, variable_path
from tfdist.comm.tensors import variable_on
from tfdist.errors import UnsupportedStepError
from tfdist.graph.op_types import TABLE_WRITES
from tfdist.graph.traversal import user_line, with_nested
from tfdist.graph.writes import captured_variables, find_writes, Write
from tfdist.state.training_state import variables_of_optimizer
from tfdist.sync.policies.parameter_server.layout import Layout
from tfdist.sync.policies.parameter_server.rates import variable_of_rate
from tfdist.sync.policies.parameter_server.statistics import Kind, Statistic

_REMEDY = "Train with the default `sync`, which has no such limit."
_UNMERGEABLE = (
    "the server cannot merge what several ranks write to it. A step may add to a variable, or "
    "always replace it, with values that do not depend on that variable"
)


class WriteRules:
    """Checks each trace of one `train_function`.

    Attributes:
        statistics: What the traces so far write, by the ids of the variables.
    """

    def __init__(self, model: keras.Model) -> None:
        self.statistics: dict[int, Statistic] = {}
        # A layer may be called in a loop or a branch, so each step counts the calls as it runs.
        self._calls: dict[int, tf.Variable] = {}
        self._averages: dict[int, Statistic] = {}
        (device,) = model.distribute_strategy.extended.worker_devices
        for layer in model._flatten_layers():
            if isinstance(layer, keras.layers.BatchNormalization):
                self._calls[id(layer)] = variable_on(device, 0, tf.int64)

    def count_call(self, layer: keras.layers.Layer) -> None:
        """Makes the step count an update of a batch normalization's statistics."""
        calls = self._calls.get(id(layer))
        if calls is not None:
            calls.assign_add(1, read_value=False)
            for variable in map(unwrap, (layer.moving_mean, layer.moving_variance)):
                average = Statistic(variable, Kind.AVERAGE, layer.momentum, calls)
                self._averages[id(variable)] = average

    def check_step(
        self,
        model: keras.Model,
        trained: Sequence[tf.Variable],
        operations: tuple[list[tf.Operation], list[tf.Operation]],
        distributed: Iterable[tf.Variable],
    ) -> None:
        """Adds the writes of a trace to `statistics`.

        Args:
            model: The model of `fit`.
            trained: The weights that get a gradient.
            operations: Those before the optimizer's update, and those after it.
            distributed: All variables that were created under the strategy.

        Raises:
            UnsupportedStepError: If the result could differ from that of one process.
        """
        before, after = operations
        updated = _by_handle([*trained, *variables_of_optimizer(model.optimizer)])
        _check_other_state([*before, *after], after)
        _check_late_reads(model, after, updated)

        variables = _by_handle([*distributed, *self._calls.values()])
        writes: dict[int, list[Write]] = {}
        for write in find_writes([*before, *after]):
            writes.setdefault(id(write.handle), []).append(write)
        for key, (first, *_) in writes.items():
            if key in updated:
                _refuse(model, first, "the step writes it, though only the server may update it")
            if key not in variables and is_internal(first.handle):
                continue
            if key not in variables:
                _refuse(model, first, "it was not created after `tfdist.distribute()`")
            statistic = self._classify(variables[key], writes)
            known = self.statistics.get(id(variables[key]), statistic)
            if statistic is None or known is None or known.kind is not statistic.kind:
                _refuse(model, first, _UNMERGEABLE)
            self.statistics[id(variables[key])] = statistic

    def _classify(self, variable: tf.Variable, writes: dict[int, list[Write]]) -> Statistic | None:
        key = _key(variable)
        average = self._averages.get(id(variable))
        if average is not None:
            is_counted = len(writes[key]) == len(writes.get(_key(average.calls), ()))
            return average if is_counted else None
        if variable.dtype == tf.string or not variable.shape.is_fully_defined():
            return None
        if _depends_on_itself(key, writes):
            return None
        if all(write.adds for write in writes[key]):
            return Statistic(variable, Kind.SUM)
        if all(write.replaces for write in writes[key]):
            return Statistic(variable, Kind.LAST)
        return None


def check_update(model: keras.Model, layout: Layout, update: tf.Graph) -> None:
    """Refuses an optimizer, constraint or schedule that uses state which the server lacks."""
    updated = _by_handle(layout.updated)
    for write in find_writes(update.get_operations()):
        if id(write.handle) not in updated and not is_internal(write.handle):
            problem = "the update writes it, though it is neither trained nor the optimizer's"
            _refuse(model, write, problem)
    statistics = _by_handle(layout.statistics.variables)
    _check_reads(model, update.get_operations(), statistics, "the step writes it, and the update")


def _check_late_reads(
    model: keras.Model, after: list[tf.Operation], updated: dict[int, tf.Variable]
) -> None:
    rate = variable_of_rate(model)  # workers know it, and the update leaves it as it is
    changed = {key: variable for key, variable in updated.items() if variable is not rate}
    _check_reads(model, after, changed, "only the server has its updated value, and a metric")


def _check_reads(
    model: keras.Model,
    operations: list[tf.Operation],
    forbidden: dict[int, tf.Variable],
    reader: str,
) -> None:
    handles = captured_variables(operations[0].graph) if operations else {}
    for op in operations:
        for handle in (handles[tensor.name] for tensor in op.inputs if tensor.name in handles):
            if id(handle) in forbidden:
                raise _refusal(model, handle, op, f"{reader} reads it")


def _check_other_state(operations: list[tf.Operation], of_metrics: list[tf.Operation]) -> None:
    for op in with_nested(operations):
        if op.type in TABLE_WRITES:
            message = "With `Asynchronous`, a step cannot change a lookup table."
            raise UnsupportedStepError(f"{message} {_REMEDY}", line=user_line(op))
    for op in with_nested(of_metrics):
        if "PyFunc" in op.type and not any(output.consumers() for output in op.outputs):
            message = (
                "With `Asynchronous`, a metric cannot keep its state in Python, where it would "
                "cover one rank's batches. Add the function's result to a variable."
            )
            raise UnsupportedStepError(message, line=user_line(op))


def _depends_on_itself(key: int, writes: dict[int, list[Write]]) -> bool:
    """Returns whether what is written to a variable comes from it, perhaps through others."""
    reached: set[int] = set()
    frontier = {key}
    while frontier:
        sources = (write.sources for one in frontier for write in writes.get(one, ()))
        frontier = set().union(*sources) - reached
        reached |= frontier
    return key in reached


def _refuse(model: keras.Model, write: Write, problem: str) -> NoReturn:
    raise _refusal(model, write.handle, write.op, problem)


def _refusal(
    model: keras.Model, handle: tf.Tensor, op: tf.Operation, problem: str
) -> UnsupportedStepError:
    name, owner = _names_of(model, handle)
    return UnsupportedStepError(
        f"`Asynchronous` cannot train with this variable: {problem}. {_REMEDY}",
        variable=name,
        **(owner or {"line": user_line(op)}),
    )


def _names_of(model: keras.Model, handle: tf.Tensor) -> tuple[str, dict[str, str]]:
    """Returns the name of a variable, and that of the innermost layer or metric that has it."""
    # Keras wraps the compiled metrics in one.
    metrics = [inner for outer in model.metrics for inner in getattr(outer, "metrics", [outer])]
    owners = {"metric": metrics, "layer": list(model._flatten_layers())[::-1]}
    for kind, candidates in (owners | {"optimizer": [model.optimizer]}).items():
        for owner in candidates:
            for variable in [*owner.variables, *filter(is_variable, vars(owner).values())]:
                if _key(unwrap(variable)) == id(handle):
                    return variable_path(variable), {kind: owner.name}
    return str(getattr(handle, "_name", "unnamed")).partition(":")[0], {}


def _key(variable: tf.Variable) -> int:
    return id(first_copy(variable).handle)


def _by_handle(variables: Iterable[tf.Variable]) -> dict[int, tf.Variable]:
    return {_key(variable): variable for variable in variables}

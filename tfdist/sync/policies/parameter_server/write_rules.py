"""Finds the variables that a traced step writes, and refuses writes the server cannot merge."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NoReturn

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import first_copy, is_internal, is_variable, unwrap, variable_path
from tfdist.errors import UnsupportedStepError
from tfdist.graph.op_types import TABLE_WRITES
from tfdist.graph.traversal import user_line, with_nested
from tfdist.graph.writes import captured_variables, find_writes, Write
from tfdist.state.training_state import variables_of_optimizer
from tfdist.sync.policies.parameter_server.call_counters import CallCounters
from tfdist.sync.policies.parameter_server.layout import Layout
from tfdist.sync.policies.parameter_server.rates import variable_of_rate
from tfdist.sync.policies.parameter_server.statistics import Kind, Statistic

_REMEDY = "Train with the default `sync`, which has no such limit."
_UNMERGEABLE = (
    "the server cannot merge what several ranks write to it. A step may add a value that does "
    "not depend on the variable, or always assign one that depends on nothing that it writes"
)


class WriteRules:
    """Checks each trace of one `train_function`.

    Attributes:
        statistics: The variables that the traces so far write, keyed by their ids.
        counters: Count the calls of each batch normalization layer.
    """

    def __init__(self, counters: CallCounters) -> None:
        self.statistics: dict[int, Statistic] = {}
        self.counters = counters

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
            operations: The step's operations before the optimizer's update, and those after it.
            distributed: All variables that were created under the strategy.

        Raises:
            UnsupportedStepError: If the result could differ from that of one process.
        """
        before, after = operations
        updated = _by_handle([*trained, *variables_of_optimizer(model.optimizer)])
        _check_other_state([*before, *after], after)
        _check_late_reads(model, after, updated)

        averages = {_key(average.variable): average for average in self.counters.averages()}
        variables = _by_handle([*distributed, *(one.calls for one in averages.values())])
        writes: dict[int, list[Write]] = {}
        for write in find_writes([*before, *after]):
            writes.setdefault(id(write.handle), []).append(write)
        for key, (first, *_) in writes.items():
            if key in updated:
                _refuse(model, first, "the step writes it, though only the server may update it")
        for key, (first, *_) in writes.items():
            if key not in variables and is_internal(first.handle):
                continue
            if key not in variables:
                _refuse(model, first, "it was not created after `tfdist.distribute()`")
            if key in averages:
                is_counted = len(writes[key]) == len(writes.get(_key(averages[key].calls), ()))
                statistic = averages[key] if is_counted else None
            else:
                statistic = _classify(key, variables, writes)
            known = self.statistics.get(id(variables[key]), statistic)
            if statistic is None or known is None or known.kind is not statistic.kind:
                _refuse(model, first, _UNMERGEABLE)
            self.statistics[id(variables[key])] = statistic


def _classify(
    key: int, variables: dict[int, tf.Variable], writes: dict[int, list[Write]]
) -> Statistic | None:
    """Classifies the writes to a variable that is not a moving average, as `SUM` or `LAST`.

    Returns None if the server could not merge the writes.
    """
    variable = variables[key]
    adds = all(write.adds for write in writes[key])
    if _is_seed(variable):  # any state gives random numbers
        return Statistic(variable, Kind.SUM if adds else Kind.LAST)
    if variable.dtype == tf.string or not variable.shape.is_fully_defined():
        return None
    sources = _written_sources(key, writes)
    if adds:
        return None if key in sources else Statistic(variable, Kind.SUM)
    # The last step to arrive may have seen the oldest values, as of a metric's sums.
    is_stale = any(source in variables and not _is_seed(variables[source]) for source in sources)
    if is_stale or not all(write.replaces for write in writes[key]):
        return None
    return Statistic(variable, Kind.LAST)


def _is_seed(variable: tf.Variable) -> bool:
    """Returns whether a variable is the state of a random generator of Keras or TensorFlow."""
    return variable_path(variable).rpartition("/")[2] in ("seed_generator_state", "StateVar")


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


def _written_sources(key: int, writes: dict[int, list[Write]]) -> set[int]:
    """Returns the variables that the step writes, and on which the writes to `key` depend.

    The dependence may be indirect, through further variables.
    """
    reached: set[int] = set()
    frontier = {key}
    while frontier:
        sources = (write.sources for one in frontier for write in writes.get(one, ()))
        frontier = set().union(*sources) - reached
        reached |= frontier
    return reached & writes.keys()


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

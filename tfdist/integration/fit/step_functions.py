"""Keeps a model's step functions apart for inputs that are partitioned differently.

TensorFlow reuses a trace for any shard of the same shape. After the kind of input has changed, one
rank might reuse an old trace while another rank traces again. The two ranks would then run
different collectives.
"""

import contextlib
import dataclasses
from collections.abc import Hashable, Iterator

from tfdist._compat.calls import Call
from tfdist.attached import Field, Record
from tfdist.comm.process_group import is_ours
from tfdist.data.datasets.per_rank import is_per_rank
from tfdist.step.global_batch.batch_sizes import declared_sizes, nominal_size, takes_arrays
from tfdist.step.runner import runner_of

_FUNCTIONS = {"fit": "train_function", "evaluate": "test_function", "predict": "predict_function"}


@dataclasses.dataclass
class _Functions:
    """The functions of one step, by kind of input."""

    last_kind: Hashable
    by_kind: dict[Hashable, object] = dataclasses.field(default_factory=dict)

    def __reduce__(self) -> tuple[type, tuple[Hashable]]:
        return _Functions, (self.last_kind,)


class _ModelInfo(Record):
    """A model's step functions, by the name of Keras's attribute."""

    step_functions = Field[dict[str, _Functions]](factory=dict)


@contextlib.contextmanager
def step_function_for(call: Call) -> Iterator[None]:
    """Gives a Keras method the step function that was traced for its kind of input.

    If there is no such function, the model's attribute is set to None, so that Keras creates one.
    """
    model = call.model
    strategy = model.distribute_strategy
    name = _FUNCTIONS.get(call.method)
    if name is None or not is_ours(strategy) or not runner_of(strategy).may_partition(call):
        yield
        return

    batch_norm = runner_of(strategy).batch_norm
    kind: tuple[Hashable, ...] = (batch_norm.applies_to(model) and batch_norm.synchronizes(call),)
    if not is_per_rank(call.arguments.get("x")):
        kind += (nominal_size(call) == 1, takes_arrays(call), declared_sizes(call))
    functions = _ModelInfo(model).step_functions.setdefault(name, _Functions(kind))
    # `compile`, callbacks and recovery discard only the function in use.
    was_replaced = functions.by_kind.get(functions.last_kind) is not getattr(model, name)
    if was_replaced or call.method == "fit" or runner_of(strategy).inputs.shards_may_change:
        functions.by_kind.clear()
    if kind != functions.last_kind:
        setattr(model, name, functions.by_kind.get(kind))
    functions.last_kind = kind
    yield
    functions.by_kind[kind] = getattr(model, name)

"""Variables that start with the same values on all ranks."""

import gc
import logging
import re
import weakref
import zlib
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.layers import finalize_layers
from tfdist._compat.optimizers.learning_rate import has_number_as_rate, rate_variable
from tfdist._compat.variables import all_variables, first_copy, total_of, training_variables_of
from tfdist.cluster.notice import notice
from tfdist.comm.process_group import ProcessGroup
from tfdist.state.store import assign, replicated

_log = logging.getLogger(__name__)
_COMPARED = 1024
"""So many numbers of each variable are compared before `predict` and `evaluate`, which a script may call often."""


class InitialValues:
    """Remembers the variables that were made, until all ranks have the first rank's values of them."""

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._new: list[weakref.ref[Any]] = []

    def add(self, variable: Any) -> None:
        is_of_file = variable.name.startswith("save_counter")  # `tf.train.Checkpoint` makes it where it saves or restores
        if self._group.active_world.has_peers and not is_of_file:
            self._new.append(weakref.ref(variable))

    def broadcast_new(self) -> None:
        """Gives all ranks the first rank's values of the variables that were made since the last call."""
        if not self._new:
            return
        call = current_call()
        if call is None and self._group.active_world.has_peers:
            gc.collect()  # what nobody holds any more must be gone on all ranks alike
        with tf.init_scope():
            # What TensorFlow initialises only when it first runs the step that is being traced has to wait.
            alive = [v for v in (ref() for ref in self._new) if v is not None and v.values[0].is_initialized()]
            if call is not None:
                # A rank may have made other models too; the ranks have compared this one.
                used = {id(variable) for variable in all_variables(call.model)}
                alive = [variable for variable in alive if id(variable) in used]
            chosen = {id(variable) for variable in alive}
            self._new = [ref for ref in self._new if ref() is not None and id(ref()) not in chosen]
            self.broadcast(alive)

    def compare(self, model: Any, *, is_thorough: bool) -> None:
        """Gives all ranks the first rank's weights where they have others: often rank 0 alone has loaded a file.

        All have the same variables, of which the first numbers are compared, or all, which is thorough.
        """
        # What a metric has counted begins anew.
        all_of_model, rate = _with_rate(model)
        variables = [v for v in replicated(all_of_model) if first_copy(v).is_initialized() and total_of(v) is None]
        marks = np.zeros(2, np.int64)  # of all else, and of the learning rate
        for variable in variables:
            place = int(variable is rate)
            marks[place] = _mark(first_copy(variable), marks[place], is_thorough=is_thorough)
        found = self._group.all_gather_stacked(marks, "compare weights")
        differs = found != found[0]
        if not differs.any():
            return
        what, chosen = ("weights", variables) if differs[:, 0].any() else ("learning rate", [rate])
        if self._group.rank == 0:
            others = ", ".join(map(str, np.flatnonzero(differs.any(1))))
            notice(_log, "All ranks go on with rank 0's %s, which differed on rank %s.", what, others)
        self.broadcast(chosen)
        finalize_layers(model)

    def broadcast(self, variables: list[Any]) -> None:
        """Gives all ranks the first rank's values; all must pass the same variables."""
        variables = replicated(variables)
        if self._group.active_world.size == 1 or not variables:
            return
        # Keras numbers layers in the order of their making, and a rank may have made other models too.
        names = [re.sub(r"_\d+", "", variable.name) for variable in variables]
        shapes = ", ".join(f"{name} {tuple(variable.shape)}" for name, variable in zip(names, variables, strict=True))
        self._group.barrier(lambda: f"receive rank 0's values of {len(variables)} variables: {shapes}")
        for variable in variables:
            total = total_of(variable)
            value = first_copy(variable) if total is None else total
            assign(variable, self._group.broadcast_array(value.numpy()))


def _with_rate(model: Any) -> tuple[list[Any], Any]:
    """A model's variables and its optimizers', and of them the learning rate, which Keras 2 does not count among them."""
    variables, optimizer = training_variables_of(model), getattr(model, "optimizer", None)
    rate = rate_variable(optimizer) if optimizer is not None and has_number_as_rate(optimizer) else None
    return variables if rate is None or any(variable is rate for variable in variables) else [*variables, rate], rate


def _mark(variable: Any, before: int, *, is_thorough: bool) -> int:
    """A checksum of the first numbers, or of all: these are added up as whole numbers, which takes no longer than to read them."""
    # Of what is on a GPU, no more is copied to the host than is looked at.
    values = tf.reshape(variable, [-1])[:_COMPARED] if not is_thorough and "GPU" in variable.device else variable.read_value()
    numbers = np.ascontiguousarray(np.asarray(values)).ravel()  # `numpy()` would copy
    mark = zlib.crc32(numbers[:_COMPARED].tobytes(), before)
    if is_thorough and numbers.size > _COMPARED:
        whole = numbers.view(np.uint8)[: numbers.nbytes // 8 * 8].view(np.uint64)
        mark = zlib.crc32(np.add.reduce(whole).tobytes() + numbers.view(np.uint8)[whole.nbytes :].tobytes(), mark)
    return mark

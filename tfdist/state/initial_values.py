"""Broadcasts rank 0's initial values of variables, and keeps the ranks' weights equal."""

from __future__ import annotations

import dataclasses
import gc
import itertools
import json
import logging
import weakref
import zlib
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.learning_rate import has_rate_variable, rate_variable
from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import (
    all_variables,
    copies,
    finalize_layers,
    first_copy,
    optimizer_variables,
    optimizers_of,
    total_of,
    training_variables_of,
)
from tfdist.cluster.notice import notice
from tfdist.comm.comparison import GatherTexts
from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import RankMismatchError
from tfdist.state.assignments import Assignments, portable_name
from tfdist.state.broadcast import broadcast_variables
from tfdist.state.checksums import checksum, checksums_by_copy
from tfdist.state.chunks import view_of
from tfdist.state.store import assign, replicated
from tfdist.state.summaries import are_alike, summarize_variable, Summary

_log = logging.getLogger(__name__)
# The words of each variable that a comparison reads if a thorough one follows anyway.
_COMPARED = 1024
# After so many updates, other data shows in the weights, while rounding errors have yet to grow.
_EARLY_UPDATES = 10


@dataclasses.dataclass
class _Updated:
    """A weight that is trained outside of steps.

    Attributes:
        reference: The variable.
        copy: Its first copy, which outlives a deleted model until its checksum is taken.
        num_updates: How many updates have begun. A loop in a graph counts once for each call.
        early: Its value after `_EARLY_UPDATES` of them.
        has_looped: Whether one of those was such a loop, so that `early` may not be early.
    """

    reference: weakref.ref[tf.Variable]
    copy: tf.Variable
    num_updates: int = 0
    early: Summary | None = None
    has_looped: bool = False


class _Training(NamedTuple):
    """Sums over the weights that a rank has trained, which do not depend on their order."""

    shapes: int = 0
    checksum: int = 0
    early: tuple[float, ...] = ()
    has_looped: bool = False

    def plus(self, weights: Iterable[_Updated]) -> _Training:
        shapes, total, early, has_looped = self
        for weight in weights:
            summary = weight.early or summarize_variable(weight.copy)
            shapes += zlib.crc32(repr(summary.shape).encode())
            total += checksum([weight.copy])
            early = tuple(map(sum, itertools.zip_longest(early, summary.numbers, fillvalue=0.0)))
            has_looped |= weight.has_looped
        return _Training(shapes, total, early, has_looped)

    def differs_from(self, other: _Training) -> bool:
        """Returns whether the weights have differed early by more than rounding, and still do."""
        if self.has_looped or other.has_looped:
            return False
        ours, theirs = (Summary("float32", [], list(one.early)) for one in (self, other))
        return self.checksum != other.checksum and not are_alike(ours, theirs)


class UndistributedUpdates:
    """Tracks the weights that this rank has trained outside of steps, until ranks compare them.

    Only `check_same_training` communicates, since other ranks may not run the same loop.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._has_warned = False
        self._updated: dict[int, _Updated] = {}  # by the id of the first copy
        self._deleted = _Training()

    def record(self, variables: list[tf.Variable], *, is_in_loop: bool) -> None:
        """Notes that an optimizer is about to update variables, and warns the first time."""
        world = self._group.global_world
        if world.has_other_replicas and world.rank == 0 and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "An optimizer was applied outside of a distributed step: each rank that runs this "
                "code computes the full batch on one device, and no gradients are exchanged. To "
                "distribute a training loop, decorate its step with @tfdist.data_parallel."
            )
        if world.has_peers:
            self._release_deleted()
            for variable in replicated(variables):
                copy = first_copy(variable)
                weight = self._updated.setdefault(id(copy), _Updated(weakref.ref(variable), copy))
                if weight.num_updates == _EARLY_UPDATES:
                    weight.early = summarize_variable(copy)
                weight.has_looped |= is_in_loop and weight.early is None
                weight.num_updates += 1

    def trained(self, variables: list[tf.Variable]) -> list[tf.Variable]:
        """Returns those of `variables` that this rank has trained outside of steps."""
        if not self._updated:
            return []
        self._release_deleted()
        return [variable for variable in variables if id(first_copy(variable)) in self._updated]

    def forget(self, variables: list[tf.Variable]) -> None:
        """Stops tracking variables that ranks will make equal."""
        for variable in self.trained(variables):
            self._updated.pop(id(first_copy(variable)), None)

    def checksum(self) -> int:
        """Returns a 32-bit checksum of the tracked weights; 0 if there are none."""
        tracked = sum(checksum([weight.copy]) for weight in self._updated.values())
        return (self._deleted.checksum + tracked) % 2**32

    def check_same_training(self, gather: GatherTexts) -> None:
        """Raises if ranks have trained weights of the same shapes to different values.

        This is a collective: every rank must call it. Ranks that have trained other shapes, or
        nothing, have run another program.
        """
        first_by_shapes: dict[int, _Training] = {}
        ranks = []
        for rank, text in enumerate(gather(json.dumps(self._deleted.plus(self._updated.values())))):
            training = _Training(*json.loads(text))
            if training.differs_from(first_by_shapes.setdefault(training.shapes, training)):
                ranks.append(rank)
        if ranks:
            raise RankMismatchError(
                "The ranks end with different weights: each has trained a model of its own in an "
                "undistributed loop, as on its own part of the data. To train one model, decorate "
                "the loop's step with @tfdist.data_parallel. If the models differ on purpose, pass "
                'check_input="off".',
                ranks=ranks,
            )

    def _release_deleted(self) -> None:
        for key, weight in list(self._updated.items()):
            if weight.reference() is None:
                self._deleted = self._deleted.plus([self._updated.pop(key)])


class InitialValues:
    """Tracks new variables until rank 0's values of them have been broadcast."""

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self.undistributed = UndistributedUpdates(group)
        self.assignments = Assignments(group)
        self._new: list[weakref.ref[tf.Variable]] = []

    def add(self, variable: tf.Variable) -> None:
        if self._group.active_world.has_peers and not _is_save_counter(variable):
            self._new.append(weakref.ref(variable))

    def discard(self, variable: tf.Variable) -> None:
        self._new = [reference for reference in self._new if reference() is not variable]

    def broadcast_new(self) -> None:
        """Broadcasts rank 0's values of the variables that were created since the last call.

        Like `compare`, it raises rather than discard what another rank has trained on its own.
        """
        if not self._new:
            return
        call = current_call()
        if call is None and self._group.active_world.has_peers:
            gc.collect()  # unreferenced variables must be gone on all ranks alike
        with tf.init_scope():
            alive = [v for v in (ref() for ref in self._new) if v is not None]
            if call is not None:
                # A rank may have created other models too; only this one is known to be on all
                # ranks.
                used = {id(variable) for variable in all_variables(call.model)}
                alive = [variable for variable in alive if id(variable) in used]
            # Variables that the step being traced initializes in its first run are left for a later
            # call. Only the chosen ones are asked, since an eager step records all that it touches.
            alive = [variable for variable in alive if variable.values[0].is_initialized()]
            self._broadcast(alive, on_devices=True, may_discard=False)
            chosen = {id(variable) for variable in alive}
            self._new = [ref for ref in self._new if ref() is not None and id(ref()) not in chosen]

    def forget_optimizer_state(self, model: keras.Model) -> None:
        """Cancels the broadcast of a model's optimizer state, which a new worker has received.

        State that the first step has initialized is broadcast at the next trace, in which a worker
        that has joined meanwhile would take no part.
        """
        state: set[int] = set()
        for optimizer in optimizers_of(model):
            state.update(map(id, optimizer_variables(optimizer)))
        self._new = [reference for reference in self._new if id(reference()) not in state]

    def compare(self, model: keras.Model, *, is_thorough: bool) -> None:
        """Broadcasts rank 0's weights if the ranks' differ, as after only rank 0 has loaded a file.

        All ranks must have the same variables. Unless `is_thorough`, only the first elements of
        each are compared, provided that no rank has trained them outside of steps.
        """
        listed, rate = variables_and_rate(model)
        was_trained = bool(self.undistributed.trained(listed))
        variables = [v for v in replicated(listed) if total_of(v) is None]  # no metrics
        rates = [variable for variable in variables if variable is rate]
        rest = [variable for variable in variables if variable is not rate]
        max_words = None if is_thorough else _COMPARED
        message = np.array([checksum(rest, max_words), checksum(rates), was_trained], np.int64)
        gathered = self._group.all_gather_stacked(message, "compare weights")
        if not is_thorough and gathered[:, -1].any():
            self.compare(model, is_thorough=True)
            return
        by_rank = gathered[:, :-1]
        differs = by_rank != by_rank[0]
        if differs[:, 0].any() and gathered[1:, -1].any():
            self._check_discarded(variables)
        self.undistributed.forget(listed)
        self.assignments.mark_equal(variables)
        if not differs.any():
            return
        if differs[:, 0].any():
            what = "weights"
            chosen = variables
        else:
            what = "learning rate"
            chosen = [rate]
        if self._group.rank == 0:
            others = ", ".join(map(str, np.flatnonzero(differs.any(1))))
            notice(
                _log,
                "All ranks continue with rank 0's %s, which differed on rank %s.",
                what,
                others,
            )
        self.broadcast(chosen, on_devices=True)
        finalize_layers(model)

    def compare_local_copies(self, variables: list[tf.Variable]) -> None:
        """Copies weights and optimizer state from this rank's first GPU to others that differ.

        Each GPU applies the same gradients, but atomic additions and autotuned kernels may round
        differently on each. This is not a collective.
        """
        compared = []
        for variable in replicated(variables):
            first, *others = copies(variable)
            is_updated = variable.trainable or VariableInfo(variable).slot_of is not None
            if is_updated and others and "GPU" in first.device:
                compared.append(variable)
        drifted = []
        for variable, checksums in zip(compared, checksums_by_copy(compared), strict=True):
            if len(set(checksums)) > 1:
                first, *others = copies(variable)
                drifted.append(variable)
                for copy in others:
                    copy.assign(view_of(first))
        if drifted:  # logged on any rank, since rank 0 does not learn of it
            notice(
                _log,
                "The GPUs of rank %d continue with its first GPU's values of %d variables, which "
                "had drifted apart.",
                self._group.rank,
                len(drifted),
            )

    def broadcast(self, variables: list[tf.Variable], *, on_devices: bool = False) -> None:
        """Broadcasts rank 0's values; all ranks must pass the same variables.

        `on_devices` avoids host memory but sends more, which would slow down sync policies.
        """
        self._broadcast(variables, on_devices=on_devices, may_discard=True)

    def _broadcast(
        self, variables: list[tf.Variable], *, on_devices: bool, may_discard: bool
    ) -> None:
        sent = replicated(variables) if self._group.active_world.size > 1 else []
        if sent:
            shapes = ", ".join(f"{portable_name(one)} {tuple(one.shape)}" for one in sent)
            has_trained = self._group.rank > 0 and bool(self.undistributed.trained(sent))
            num_trained = self._group.barrier(
                lambda: f"receive rank 0's values of {len(sent)} variables: {shapes}",
                int(has_trained),
            )
            if not may_discard and int(num_trained):
                self._check_discarded(sent)
        self.undistributed.forget(variables)
        self.assignments.mark_equal(variables)
        if sent:
            self._send(sent, on_devices=on_devices)

    def _check_discarded(self, variables: list[tf.Variable]) -> None:
        """Raises if rank 0's values would replace what another rank has trained on its own.

        This is a collective: every rank must call it, with the same variables.
        """
        trained = set(map(id, self.undistributed.trained(variables)))
        flags = np.array([id(variable) in trained for variable in variables], np.int64)
        are_trained = self._group.all_gather_stacked(flags, "find the weights that ranks trained")
        indices = np.flatnonzero(are_trained[1:].any(0)).tolist()
        if not indices:
            return
        own = [summarize_variable(variables[index]) for index in indices]
        numbers = np.array([number for summary in own for number in summary.numbers], np.float64)
        by_rank = self._group.all_gather_stacked(numbers, "compare the weights that ranks trained")
        ends = np.cumsum([len(summary.numbers) for summary in own])[:-1]
        for index, summary, part in zip(indices, own, np.split(by_rank, ends, 1), strict=True):
            first, *others = (summary._replace(numbers=row) for row in part.tolist())
            ranks = [
                rank
                for rank, other in enumerate(others, 1)
                if are_trained[rank, index] and not are_alike(first, other)
            ]
            if ranks:
                raise RankMismatchError(
                    "Ranks have trained weights in an undistributed loop, and got other values "
                    "than rank 0 has, so continuing would discard their training. Decorate the "
                    "loop's step with @tfdist.data_parallel. To continue with rank 0's weights, "
                    "as when it has loaded others after the loop, call "
                    "`strategy.broadcast(model, optimizer)` on all ranks.",
                    variable=portable_name(variables[index]),
                    ranks=ranks,
                )

    def _send(self, variables: list[tf.Variable], *, on_devices: bool) -> None:
        without_metrics = [variable for variable in variables if total_of(variable) is None]
        broadcast_variables(without_metrics, self._group, on_devices=on_devices)
        for variable in variables:
            total = total_of(variable)
            if total is not None:
                assign(variable, self._group.broadcast_array(total.numpy()))


def variables_and_rate(model: keras.Model) -> tuple[list[tf.Variable], tf.Variable | None]:
    """Returns the variables of a model and its optimizers, and the learning rate among them."""
    variables = training_variables_of(model)
    optimizer = getattr(model, "optimizer", None)
    if optimizer is None or not has_rate_variable(optimizer):
        return variables, None
    rate = rate_variable(optimizer)
    # Keras 2 does not list the learning rate among an optimizer's variables.
    if not any(variable is rate for variable in variables):
        variables = [*variables, rate]
    return variables, rate


def _is_save_counter(variable: tf.Variable) -> bool:
    """Returns whether it counts the saves of a `tf.train.Checkpoint`, which one rank may make."""
    return variable.name.rpartition("/")[2].startswith("save_counter")

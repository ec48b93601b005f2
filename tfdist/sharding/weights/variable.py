"""A sharded variable, which outside of steps behaves like an unsharded one."""

from __future__ import annotations

import contextlib
import functools
import itertools
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import cast, Protocol

import numpy as np
import tensorflow as tf
from tensorflow.python.eager import record
from tensorflow.python.ops.resource_variable_ops import ResourceVariable, UninitializedVariable
from tensorflow.python.saved_model.save_context import in_save_context

from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import fill, first_copy, read_copy, unwrap
from tfdist.attached import Field, Record
from tfdist.comm.tensors import size_bytes
from tfdist.errors import InvalidArgumentError, UnsupportedStepError
from tfdist.integration.variables import MirroredVariable
from tfdist.plans.shards import RowLayout
from tfdist.sharding.weights.heap import FreedValues
from tfdist.sharding.weights.operations import writes
from tfdist.sharding.weights.spill import Spill
from tfdist.state.placement import Placement, placement_of, set_placement
from tfdist.xla.scopes import is_compiled


class _GraphInfo(Record):
    """For each sharded variable that a graph uses, whether it does so within a step."""

    sharded_uses = Field[dict[int, bool]](factory=dict)


class HandleInfo(Record):
    """Links the handle of a sharded variable to its `ShardedPlacement`."""

    sharded = Field["ShardedPlacement"]()


class Store(Protocol):
    """The part of `ShardStore` through which a sharded variable reaches the other ranks."""

    num_shards: int
    shard_index: int
    is_fixed: bool
    is_idle: bool
    is_in_step: bool
    spill: Spill
    freed_values: FreedValues

    def back_up(self, variables: Sequence[ShardedPlacement]) -> None: ...
    def gather(self, sharded: ShardedPlacement) -> np.ndarray: ...
    def register(self, variables: Sequence[ShardedPlacement]) -> None: ...
    def synchronize(self, variables: Sequence[ShardedPlacement]) -> None: ...


class ShardedPlacement(Placement):
    """Stores the value of a sharded variable, and leaves the variable itself empty.

    The value is in one of three places:

    - On the host, after it was created or assigned: in memory, or in a temporary file.
    - In the variable, after code outside of a step needed it on the device, such as `generate` or
      an eager tape.
    - Otherwise in the ranks' shards. A step first moves rank 0's full value there, and reading
      gathers a temporary copy.

    Args:
        variable: A variable that has one copy.
        store: The store of its shards.
        spills: Whether a weight's full value is kept in a temporary file instead of host memory.
            Optimizer state always spills, since it is several times as large.

    Attributes:
        shard: This rank's rows.
        span: The range of the flattened variable that `shard` holds. It differs from `target_span`
            until the store has moved the shards.
        backup: A copy of another rank's shard in host memory; empty without redundancy.
        backup_span: The range of the flattened variable that `backup` holds.
        stage: For a weight of a pipeline, the index of the ranks that train it.
        number: The number by which all ranks refer to the variable; None until it is registered
            with the store.
        constant: For optimizer state whose elements are all equal, such as zeros: that value.
            Otherwise None.
        is_changed: Whether its whole value may be newer than the shards.
    """

    stage: int
    is_sharded = True
    is_released = False
    _created = itertools.count()
    _contexts_lock = threading.Lock()

    def __init__(self, variable: tf.Variable, store: Store, *, spills: bool) -> None:
        copy = first_copy(variable)
        self.store = store
        self.variable = weakref.ref(variable)
        self.order = next(self._created)
        self.name = variable.name
        self.shape = tuple(variable.shape)
        self.dtype = variable.dtype
        self.is_slot = VariableInfo(variable).slot_of is not None
        self.device = copy.device
        self._spills = spills or self.is_slot

        self.arrange(store.num_shards, store.shard_index)
        with tf.device(self.device):
            self.shard = self._create_shard()
        with tf.device("CPU:0"):
            self.backup = ResourceVariable(tf.zeros([0], self.dtype), trainable=False, shape=[None])
        self.span = range(0)
        self.backup_span = range(0)
        self._held_shape = 0, 0

        self.number: int | None = None
        self.constant: float | None = None
        self._on_host: Callable[[], tf.Tensor] | None = None
        self._version = 0  # rises whenever the full value may have changed
        self._num_contexts = 0  # of `temporarily_on_device`
        self.is_on_device = True
        self.is_changed = True
        self.assign(read_copy(copy))

        copy._distributed_container = self.variable  # or TensorFlow would ask the handle for it
        HandleInfo(copy.handle).sharded = self
        copy.__class__ = _Intercepted
        variable.__class__ = _Mirrored
        set_placement([variable], self)

    def _create_shard(self) -> tf.Variable:
        if self.store.is_fixed:
            return UninitializedVariable(shape=self.shard_shape, dtype=self.dtype, trainable=False)
        # Callbacks keep functions that change the shard, so it has no static shape.
        return ResourceVariable(tf.zeros([0, 0], self.dtype), trainable=False, shape=[None, None])

    def arrange(self, num_shards: int, index: int) -> None:
        """Sets which shard this rank is to hold; none if `index` is `num_shards`."""
        self.layout = RowLayout.of(self.shape, num_shards)
        self.rows = self.layout.rows_of(index)
        self.shard_shape = len(self.rows), self.layout.width

    @property
    def target_span(self) -> range:
        """The elements that `arrange` has asked for."""
        return self.layout.span_of(self.rows)

    @property
    def is_placed(self) -> bool:
        """Whether this rank holds the shard that `arrange` has asked for."""
        return self.span == self.target_span and self._held_shape == self.shard_shape

    @property
    def is_whole(self) -> bool:
        """Whether this rank has the full value, and can read it without the others."""
        return self.is_on_device or self._on_host is not None

    @property
    def handle(self) -> tf.Tensor:
        """The handle of the unsharded variable."""
        return first_copy(self.variable())._handle

    def read(self) -> tf.Tensor:
        """Returns the full value, and requests it from the other ranks if necessary."""
        if self.is_on_device:
            return tf.raw_ops.ReadVariableOp(resource=self.handle, dtype=self.dtype)
        with tf.device("CPU:0"):
            if self._on_host is not None:
                # A new tensor on the same buffer: each keeps its copies on GPUs while it lives.
                return tf.raw_ops.Identity(input=self._on_host())
            return tf.convert_to_tensor(self.store.gather(self))

    def assign(self, value: tf.Tensor) -> None:
        """Keeps a new full value on the host, until the store moves it to the shards."""
        if tuple(value.shape) != self.shape:
            message = f"The variable {self.name} needs a value of shape {self.shape}."
            raise InvalidArgumentError(message, shape=tuple(value.shape))
        with tf.device("CPU:0"):
            value = tf.identity(value)
            lowest = float(tf.reduce_min(value)) if self.is_slot else None
            constant = lowest if self.is_slot and lowest == float(tf.reduce_max(value)) else None
        read = None
        if constant is not None:
            read = _filled(self.shape, constant, self.dtype)
        elif self._spills:
            read = self.store.spill.keep(value)
        self.drop_whole()
        self._on_host = read or (lambda: value)
        self.constant = constant
        self.is_changed = True
        self.store.freed_values.note_value(size_bytes(value))

    def keep(self, value: np.ndarray, *, is_changed: bool = False) -> None:
        """Keeps the full value in a temporary file, so that reading it needs no other rank."""
        with tf.device("CPU:0"):
            read = self.store.spill.keep(tf.convert_to_tensor(value.reshape(self.shape)))
        self.drop_whole()
        self._on_host = read
        self.is_changed = is_changed

    def materialize(self, *, is_read_only: bool = False) -> None:
        """Puts the whole value into the variable until the next step."""
        if not is_read_only:
            self._version += 1
        if not self.is_on_device:
            tf.raw_ops.AssignVariableOp(resource=self.handle, value=self.read())
        self._on_host = None
        self.constant = None
        self.is_on_device = True
        self.is_changed = True

    @contextlib.contextmanager
    def temporarily_on_device(self) -> Iterator[None]:
        """Returns a context that undoes a `materialize` within it, unless the value was changed.

        If the contexts of several threads overlap, the last one to end frees the value on the
        device.
        """
        with self._contexts_lock:
            if not self._num_contexts:
                self._leave_device = self._prepare_to_leave_device()
            self._num_contexts += 1
        try:
            yield
        finally:
            with self._contexts_lock:
                self._num_contexts -= 1
                if not self._num_contexts:
                    leave_device = self._leave_device
                    del self._leave_device  # which refers to the value on the host
                    leave_device()

    def _prepare_to_leave_device(self) -> Callable[[], None]:
        """Returns a function that moves the full value from the device back to the host.

        That function does nothing if the value was on the device before this call, or may have been
        changed since.
        """
        was_on_device = self.is_on_device
        version = self._version
        full_state = self._on_host, self.constant, self.is_changed
        was_whole = self.is_whole

        def leave_device() -> None:
            if was_on_device or not self.is_on_device or self._version != version:
                return
            if was_whole:
                self.drop_whole()
                self._on_host, self.constant, self.is_changed = full_state
            else:
                # Until the next step, a script may read it again while other ranks cannot answer.
                # The steps of a pipeline drop only those full values that count as changed.
                self.keep(self.read().numpy(), is_changed=not self.store.is_fixed)

        return leave_device

    def gather_to_host(self) -> None:
        """Keeps the whole value until the next step, without taking memory on a GPU."""
        if "GPU" not in self.device:
            self.materialize()
        elif not self.is_whole:
            value = self.read()
            self._on_host = lambda: value
        self.is_changed = True

    def drop_whole(self) -> None:
        """Frees the full value, wherever it is."""
        if self.is_on_device and self.variable() is not None:
            tf.raw_ops.AssignVariableOp(
                resource=self.handle, value=tf.zeros([0, *self.shape[1:]], self.dtype)
            )
        self._on_host = None
        self.constant = None
        self._version += 1
        self.is_on_device = False
        self.is_changed = False

    def release(self) -> None:
        """Turns the variable back into an ordinary one for good, with its full value.

        Call this when another feature has given the variable a different placement.
        """
        self.materialize()
        variable: tf.Variable = self.variable()
        first_copy(variable).__class__ = ResourceVariable
        variable.__class__ = MirroredVariable
        del HandleInfo(self.handle).sharded
        self.is_released = True

    def set_shard(self, values: np.ndarray | tf.Tensor) -> None:
        """Assigns this rank's shard, in a graph or eagerly."""
        shard = tf.reshape(tf.cast(values, self.dtype), self.shard_shape)
        tf.raw_ops.AssignVariableOp(resource=self.shard.handle, value=shard)

    def hold(self, values: np.ndarray | tf.Tensor) -> None:
        """Stores `values` as the shard that `arrange` has asked for, and marks the backup stale."""
        self.set_shard(values)
        self.span = self.target_span
        self._held_shape = self.shard_shape
        self.backup_span = range(0)

    def snapshot(self) -> Callable[[], None] | None:
        return None if self.store.is_fixed else self.snapshot_holding()

    def snapshot_holding(self) -> Callable[[], None]:
        """Returns a function that restores this rank's current shard, backup and full value."""
        shard = read_copy(self.shard)
        backup = read_copy(self.backup)
        full = self.read() if self.is_on_device else None
        read = self._on_host if full is None else lambda: full
        full_state = read, self.constant, self.is_changed
        shard_state = self.span, self.backup_span, self._held_shape

        def restore() -> None:
            if getattr(self.variable(), "tfdist_placement", self) is self:
                self.drop_whole()
                self._on_host, self.constant, self.is_changed = full_state
                self.span, self.backup_span, self._held_shape = shard_state
                fill(self.shard, shard)
                fill(self.backup, backup)
            elif read is not None:  # The first step has released it, as it does accumulators.
                cast(tf.Variable, self.variable()).assign(read())

        return restore

    def other_buffers(self) -> list[tf.Variable]:
        return [self.shard, self.backup]

    def buffers(self, variable: tf.Variable) -> list[tf.Variable]:
        if self.store.is_fixed:
            self.store.synchronize([self])
            return [self.shard]
        # Avoids the collective if it can: a worker that has joined asks later than the others.
        if self.is_changed:
            self.store.synchronize([self])
        if not self.store.is_idle:
            self.drop_whole()
        return [self.shard, self.backup]

    def local_range(self, variable: tf.Variable) -> range:
        if self.store.is_fixed:
            return self.target_span
        self.store.synchronize([self])
        return self.span

    def read_local(self, variable: tf.Variable) -> tf.Tensor:
        if self.store.is_fixed:  # Otherwise `local_range` has synchronized it.
            self.store.synchronize([self])
        return read_copy(self.shard)

    def write_local(self, variable: tf.Variable, values: np.ndarray) -> None:
        if self.store.is_idle:
            return
        if self.number is None:
            self.store.register([self])
        self.drop_whole()
        self.hold(values)
        self.store.back_up([self])

    def note_use(self, *, in_step: bool) -> None:
        """Records whether the function being traced uses the variable inside or outside of a step.

        Raises `UnsupportedStepError` if it does both, since the variable cannot be sharded and
        whole at once.
        """
        graph = tf.compat.v1.get_default_graph()
        while graph.outer_graph.building_function:
            graph = graph.outer_graph
        if _GraphInfo(graph).sharded_uses.setdefault(self.order, in_step) != in_step:
            raise UnsupportedStepError(
                "One tf.function cannot use a sharded variable both inside and outside of "
                "`strategy.run`. Move that code into the step, or into a function of its own.",
                variable=self.name,
                function=graph.name,
            )


def sharded_among(variables: Iterable[tf.Variable]) -> list[ShardedPlacement]:
    """Returns the placements of the sharded variables, without duplicates."""
    placements = (placement_of(unwrap(variable)) for variable in variables)
    sharded = [placement for placement in placements if isinstance(placement, ShardedPlacement)]
    return list(dict.fromkeys(sharded))


def _filled(shape: tuple[int, ...], constant: float, dtype: tf.DType) -> Callable[[], tf.Tensor]:
    return lambda: tf.fill(shape, tf.constant(constant, dtype))


class _Mirrored(MirroredVariable):
    """The variable that Keras holds.

    Under mixed precision Keras 2 wraps it in an object of a subclass, as `_variable`.
    """

    @property
    def tfdist_placement(self) -> Placement:
        return vars(vars(self).get("_variable", self))["tfdist_placement"]

    @tfdist_placement.setter
    def tfdist_placement(self, placement: Placement) -> None:
        vars(vars(self).get("_variable", self))["tfdist_placement"] = placement

    def _get_cross_replica(self) -> tf.Variable:
        return first_copy(self)  # not its value, which TensorFlow would gather for each `hasattr`


class _Intercepted(ResourceVariable):
    """The device's copy of a sharded variable.

    Every operation on a variable asks for its handle, so `handle` is where the full value is
    fetched for code outside of a step.
    """

    @property
    def handle(self) -> tf.Tensor:
        sharded: ShardedPlacement = HandleInfo(self._handle).sharded
        if tf.executing_eagerly():
            sharded.materialize()
        elif tf.inside_function() and not sharded.store.is_in_step and not in_save_context():
            _materialize_in_each_call(sharded)
        return self._handle

    @property
    def device(self) -> str:
        return self._handle.device

    @property
    def graph(self) -> tf.Graph:
        return self._handle.graph

    def __repr__(self) -> str:
        return f"<tf.Variable {self.name!r} shape={self.shape} dtype={self.dtype.name}, sharded>"

    def _is_off_device(self) -> bool:
        return tf.executing_eagerly() and not HandleInfo(self._handle).sharded.is_on_device

    def is_initialized(self, name: str | None = None) -> tf.Tensor:
        return tf.constant(True)

    def _read_variable_op(self, no_copy: bool = False) -> tf.Tensor:
        if tf.executing_eagerly() and not record.could_possibly_record():
            return HandleInfo(self._handle).sharded.read()
        return super()._read_variable_op(no_copy)

    def assign(
        self,
        value: object,
        use_locking: object = None,
        name: str | None = None,
        read_value: bool = True,
    ) -> object:
        if not self._is_off_device():
            return super().assign(value, use_locking, name, read_value)
        HandleInfo(self._handle).sharded.assign(tf.convert_to_tensor(value, self.dtype))
        return self if read_value else None

    def assign_add(self, delta: object, *args: object, **kwargs: object) -> object:
        if self._is_off_device():
            return self.assign(self + delta)
        return super().assign_add(delta, *args, **kwargs)

    def assign_sub(self, delta: object, *args: object, **kwargs: object) -> object:
        if self._is_off_device():
            return self.assign(self - delta)
        return super().assign_sub(delta, *args, **kwargs)


def _materialize_in_each_call(sharded: ShardedPlacement) -> None:
    """Makes each call of the function that is being traced materialize a variable.

    Materializing it during tracing would be too early: Keras traces layers only to learn their
    shapes, and steps may run between two calls.
    """
    sharded.note_use(in_step=False)
    graph = tf.compat.v1.get_default_graph()
    while graph.is_control_flow_graph or is_compiled(graph):
        graph = graph.outer_graph
    with tf.init_scope():
        unused = tf.zeros([])

    @functools.cache
    def is_read_only() -> bool:  # The graph is complete by the time that it is called.
        return _only_reads(graph, sharded.handle)

    def materialize() -> tf.Tensor:
        sharded.materialize(is_read_only=is_read_only())
        return unused

    # A function that calls several others keeps one closure for each key.
    key = f"tfdist_sharded_{sharded.order}_{id(graph)}"
    with graph.as_default():
        graph.capture_call_time_value(materialize, tf.TensorSpec([]), key, default_value=unused)


def _only_reads(graph: tf.Graph, handle: tf.Tensor) -> bool:
    """Returns whether a function's graph has captured the variable `handle` and only reads it."""
    for external, internal in graph.captures:
        if external is handle:
            return not any(
                tensor is internal and writes(op, index)
                for op in internal.consumers()
                for index, tensor in enumerate(op.inputs)
            )
    return False

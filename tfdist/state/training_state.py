"""Saves and loads the variables of a model and its optimizers as arrays."""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Mapping, Sequence, Set

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import needs_reduced_gradients
from tfdist._compat.optimizers.applying import build
from tfdist._compat.optimizers.capabilities import batches_of_update, sparsifies
from tfdist._compat.optimizers.lazy_slots import allocate_slots
from tfdist._compat.optimizers.learning_rate import has_rate_variable, rate_variable
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.optimizers.slots import accumulators_of
from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import (
    copies,
    name_and_shape,
    optimizer_variables,
    optimizers_of,
    saved_variables,
    unwrap,
)
from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import CheckpointError
from tfdist.state.checkpoint_file import is_extension_dtype, Shard
from tfdist.state.checkpoint_reader import Checkpoint
from tfdist.state.placement import (
    ACCUMULATED,
    Owned,
    PARTIAL,
    PER_RANK,
    Placement,
    placement_of,
    REPLICATED,
    saved_by,
    set_placement,
)

VARIABLE_KEY = re.compile(r"(v|own|each|pending|last)\d+")


def save_variables(model: keras.Model, group: ProcessGroup) -> dict[str, Shard]:
    """Returns this rank's shards of the variables of a model and its built optimizers.

    This is a collective: every rank must call it.

    The keys are "v0", "v1" ... for variables that have one value, "own3" or "each3" for arrays
    stacked by rank, and "pending3" for each replica's accumulated gradients, if there are any.
    """
    constant = {id(unwrap(variable)) for variable in model.non_trainable_variables}
    variables = dict(enumerate(training_variables(model)))
    return shards_of(variables, optimizers_of(model), group, constant)


def shards_of(
    variables: Mapping[int, tf.Variable],
    optimizers: Sequence[keras.optimizers.Optimizer],
    group: ProcessGroup,
    constant: Set[int],
) -> dict[str, Shard]:
    """Returns this rank's shards of `variables`, with keys as in `save_variables`.

    `variables` maps each number in the keys to a variable, and includes the variables of
    `optimizers`. The variables whose ids are in `constant` may hold NaN or infinity.
    """
    state = {}
    pending_ids: set[int] = set()
    for optimizer in optimizers:
        if batches_of_update(optimizer)[0]:
            pending_ids.update(map(id, accumulators_of(optimizer)))

    is_accumulating = any(batches_of_update(optimizer)[0] for optimizer in optimizers)
    for index, variable in variables.items():
        placement = placement_of(variable)
        is_checked = variable.dtype.is_floating and id(variable) not in constant
        state[f"{placement.key}{index}"] = shard_of(variable, group)._replace(
            must_be_finite=is_checked
        )
        if (
            placement is ACCUMULATED
            and is_accumulating
            and len(copies(variable)) == group.world.num_local
        ):
            pending = np.stack([copy.numpy() for copy in copies(variable)])
            state[f"pending{index}"] = Shard(
                pending, (group.world.num_replicas, *variable.shape), _replica_span(variable, group)
            )
        elif placement is ACCUMULATED:
            state[f"pending{index}"] = Shard.whole(np.zeros(0))
        elif (
            (placement is REPLICATED or placement.is_sharded)
            and id(variable) in pending_ids
            and group.global_world.is_elastic
        ):
            # The sum over replicas.
            state[f"pending{index}"] = shard_of(variable, group)._replace(
                shape=(1, *variable.shape)
            )
    return state


def shard_of(variable: tf.Variable, group: ProcessGroup) -> Shard:
    """Returns what this rank holds of a variable, without a copy."""
    placement = placement_of(variable)
    if placement is REPLICATED:
        # No single copy has its value.
        if variable.synchronization == tf.VariableSynchronization.ON_READ:
            return Shard.whole(placement.save(variable, group))
        return Shard.whole(placement.read_local(variable))
    if placement in (PARTIAL, PER_RANK):
        return Shard.row(placement.read_local(variable), *_row(placement, group))
    shape = tuple(variable.shape)
    span = placement.local_range(variable)
    if placement.key == PER_RANK.key:  # sharded within the hosts or pipelines that take local steps
        row, rows = _row(
            PER_RANK, group, is_by_host=not isinstance(placement, Owned) or placement.is_by_host
        )
        start = row * math.prod(shape) if span else 0
        shape = (rows, *shape)
        span = range(start + span.start, start + span.stop)
    return Shard(placement.read_local(variable), shape, span)


def _row(kind: Placement, group: ProcessGroup, *, is_by_host: bool = False) -> tuple[int, int]:
    """Returns this rank's row, and the row count, of an array stacked by rank, pipeline or host."""
    hosts = group.world.topology.groups
    ranks = group.ranks_per_model if kind is PER_RANK else 1
    if is_by_host:
        return next(index for index, host in enumerate(hosts) if group.rank in host), len(hosts)
    return group.rank // ranks, group.size // ranks


def build_optimizers(model: keras.Model, checkpoint: Checkpoint) -> None:
    """Builds each optimizer with the weights that it had when it was saved, up to format 5."""
    for number, optimizer in enumerate(optimizers_of(model)):
        name = f"trained{number}"
        weights = model.weights
        if name in checkpoint.shapes:
            trained = [weights[index] for index in checkpoint.whole(name)]
        else:
            trained = list(model.trainable_variables)
        build_with(optimizer, trained, model.distribute_strategy)


def build_with(
    optimizer: keras.optimizers.Optimizer,
    trained: list[keras.Variable],
    strategy: tf.distribute.Strategy,
) -> None:
    """Builds an optimizer for the weights `trained`; without any, its first step builds it."""
    if trained:
        with strategy.scope():
            # Keras 2's loss scale does not build the one inside it.
            for inner in nested(optimizer):
                build(inner, trained)


def load_variables(
    variables: Mapping[int, tf.Variable],
    optimizers: Sequence[keras.optimizers.Optimizer],
    checkpoint: Checkpoint,
    group: ProcessGroup,
    *,
    keeps_local_state: bool,
    has_local_steps: bool,
    shards_later: bool = False,
) -> None:
    """Loads this rank's part of what `shards_of` returned on any number of ranks.

    It loads one variable at a time. This is a collective: every rank must call it.
    """
    reduced: set[int] = set()
    for optimizer in optimizers:
        if reduces_every_batch(optimizer, group, has_local_steps=has_local_steps):
            reduced.update(map(id, accumulators_of(optimizer)))

    for index, variable in variables.items():
        if index in checkpoint.about.get("unsaved", ()):
            continue
        name = f"pending{index}"
        placement = placement_of(variable)
        if (
            name in checkpoint.shapes
            and id(variable) not in reduced
            and (placement is REPLICATED or placement.is_sharded)
        ):
            # The first step would set the placement too late, when all ranks have rank 0's values.
            set_placement([variable], ACCUMULATED)
        saved = saved_by(checkpoint.shapes, index)
        load_variable(
            variable,
            checkpoint,
            group,
            *saved,
            keeps_local_state=keeps_local_state,
            shards_later=shards_later,
        )
        saved_replicas = checkpoint.shapes.get(name, (0,))[0]
        replicas = group.world.num_replicas
        if saved_replicas == replicas and id(variable) not in reduced:
            pending = checkpoint.read(name, _replica_span(variable, group))
            if placement_of(variable) is ACCUMULATED:
                by_copy = pending.reshape(len(copies(variable)), *variable.shape)
                for copy, values in zip(copies(variable), by_copy, strict=True):
                    copy.assign(values)
        elif saved_replicas and not keeps_local_state:  # only their sum counts
            total = checkpoint.sum_rows(
                name, range(saved_replicas), placement_of(variable).local_range(variable)
            )
            share = total / (1 if id(variable) in reduced else replicas)
            placement_of(variable).write_local(
                variable, share.astype(variable.dtype.as_numpy_dtype)
            )


def reduces_every_batch(
    optimizer: keras.optimizers.Optimizer, group: ProcessGroup, *, has_local_steps: bool
) -> bool:
    """Returns whether gradients are all-reduced before accumulation.

    An elastic job does so to survive a lost rank, and any job for a user's method that reads them.
    """
    is_needed = group.global_world.is_elastic or needs_reduced_gradients(optimizer)
    return is_needed and not has_local_steps and not sparsifies(optimizer)


def load_variable(
    variable: tf.Variable,
    checkpoint: Checkpoint,
    group: ProcessGroup,
    name: str,
    saved_as: Placement = REPLICATED,
    *,
    keeps_local_state: bool = False,
    shards_later: bool = False,
) -> None:
    """Assigns this rank's part of a saved array to a variable."""
    placement = placement_of(variable)
    shape = checkpoint.shapes[name]
    if saved_as is not REPLICATED:
        shape = shape[1:]  # The array is stacked by rank.
    if not variable.shape.is_compatible_with(shape):
        message = (
            "These checkpoints are from another model or optimizer; use another directory, or "
            "remove them."
        )
        raise CheckpointError(message, variable=name_and_shape(variable), saved_shape=shape)
    span = range(math.prod(shape)) if placement is REPLICATED else placement.local_range(variable)
    convert = functools.partial(with_dtype, variable=variable)
    if saved_as is REPLICATED:
        values = convert(checkpoint.read(name, span))
    else:
        rows = range(checkpoint.shapes[name][0])
        is_by_host = saved_as is PER_RANK and isinstance(placement, Owned) and placement.is_by_host
        # An elastic job shards only in the first step.
        if saved_as is PER_RANK and shards_later and len(rows) != group.size:
            is_by_host = VariableInfo(variable).slot_of is not None
        own, count = _row(saved_as, group, is_by_host=is_by_host)
        is_mean = saved_as is PER_RANK and not (keeps_local_state and len(rows) == count)
        if is_mean:
            values = checkpoint.sum_rows(name, rows, span, convert) / len(rows)
        else:
            values = checkpoint.sum_rows(name, rows[own::count], span, convert)
    values = values.astype(variable.dtype.as_numpy_dtype, copy=False)
    if placement is REPLICATED:  # whose shape may be dynamic
        variable.assign(values.reshape(shape))
    else:
        placement.write_local(variable, values)


def _replica_span(variable: tf.Variable, group: ProcessGroup) -> range:
    """Returns this rank's elements among the copies of all replicas."""
    first = group.world.first_replica
    count = variable.shape.num_elements()
    return range(first * count, (first + group.world.num_local) * count)


def with_dtype(saved: np.ndarray, variable: tf.Variable) -> np.ndarray:
    """Gives raw bytes the variable's dtype.

    Files up to 1.0.0 do not name the dtypes that NumPy lacks, such as bfloat16.
    """
    if saved.dtype.type is not np.void:
        return saved
    dtype = np.dtype(tf.as_dtype(variable.dtype).as_numpy_dtype)
    if saved.itemsize == tf.bfloat16.size:  # the only one of its size, whatever the variable is now
        return saved.view(tf.bfloat16.as_numpy_dtype).astype(dtype)
    if saved.itemsize != dtype.itemsize or not is_extension_dtype(dtype):
        raise CheckpointError(
            "The checkpoint holds this variable in an unnamed 8-bit or 4-bit dtype: resume with "
            "the dtypes that wrote it.",
            variable=name_and_shape(variable),
            dtype=dtype.name,
        )
    return saved.view(dtype)


def signature(model: keras.Model) -> list[str]:
    """Returns what a checkpoint must match: optimizer classes, and variable names and shapes."""
    names: list[str] = []
    for optimizer in optimizers_of(model):
        names.extend(type(inner).__name__ for inner in nested(optimizer))
    return [*names, *(name_and_shape(unwrap(variable)) for variable in saved_variables(model))]


def rate_indices(model: keras.Model) -> list[int]:
    """Returns the indices of the learning rates in `training_variables`; a schedule has none."""
    rates = set()
    for optimizer in optimizers_of(model):
        for inner in filter(has_rate_variable, nested(optimizer)):
            rates.add(id(rate_variable(inner)))
    variables = training_variables(model)
    return [index for index, variable in enumerate(variables) if id(variable) in rates]


def check_rates(model: keras.Model, checkpoint: Checkpoint) -> None:
    """Refuses a switch between a constant rate and a schedule that renumbers the variables.

    Loading detects that only where shapes differ. The optimizers must be built.
    """
    variables = training_variables(model)
    saved = checkpoint.about.get("rates")
    if saved is not None:
        # A rate that was the last variable can be dropped.
        is_shifted = [index for index in saved if index < len(variables)] != rate_indices(model)
    else:
        # Up to 1.1.0 the indices were not saved. A shift shows as a float in place of a counter.
        counters = [f"v{i}" for i, variable in enumerate(variables) if variable.dtype.is_integer]
        is_shifted = f"v{len(variables)}" in checkpoint.shapes and any(
            checkpoint.dtypes[key].kind == "f" for key in counters if key in checkpoint.shapes
        )
    if is_shifted:
        raise CheckpointError(
            "These checkpoints are from another model or optimizer, or the learning rate has "
            "changed between a number and a schedule. Undo the change, or use another directory. "
            "A LearningRateScheduler can vary a rate that is a number.",
            has_schedule=not all(map(has_rate_variable, optimizers_of(model))),
        )


def build_optimizer(
    model: keras.Model, optimizer: keras.optimizers.Optimizer | None = None
) -> None:
    """Builds the model's optimizer, or one inside it; called in the strategy's scope."""
    if model.trainable_variables:  # else its first step builds it
        build(optimizer or model.optimizer, list(model.trainable_variables))


def training_variables(model: keras.Model) -> list[tf.Variable]:
    """Returns the TensorFlow variables of a model and its optimizers, without those of metrics."""
    variables = [*map(unwrap, saved_variables(model))]
    for optimizer in optimizers_of(model):
        variables += variables_of_optimizer(optimizer)
    return list({id(variable): variable for variable in variables}.values())


def variables_of_optimizer(optimizer: keras.optimizers.Optimizer) -> list[tf.Variable]:
    """Returns an optimizer's variables, with the learning rate and the loss scale.

    Keras 2 does not list those two; on Keras 3 they come twice.
    """
    allocate_slots(optimizer)  # Checkpoints and snapshots find variables by position.
    variables = optimizer_variables(optimizer)
    if has_rate_variable(optimizer):
        variables.append(rate_variable(optimizer))
    if hasattr(optimizer, "scale_variable"):
        variables += [optimizer.scale_variable, optimizer.good_steps]
    return variables

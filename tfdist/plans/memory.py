"""Estimates the peak memory of a rank under each way to divide a model.

Estimates exclude the memory of a process that has only imported TensorFlow.
"""

import bisect
import dataclasses
import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

from tfdist.plans.assignment import assign_to_ranks
from tfdist.plans.buckets import DEFAULT_FUSION_BYTES
from tfdist.plans.owners import bucket_bytes
from tfdist.plans.shards import min_sharded_bytes, MIN_TABLE_BYTES, RowLayout

# Graphs, kernels and threads. Only these two are calibrated, on benchmarks/results/memory.json; the
# rest counts tensors.
_RUNTIME_BYTES = 40e6
_RUNTIME_BYTES_PER_VARIABLE = 1e6
_INPUT_BATCHES = 4  # one in use, two prefetched, and one being read
_MMAP_BYTES = 32 * 2**20  # from this size on, glibc always returns freed memory to the system


class Size(NamedTuple):
    """The size of a tensor: `unit_bytes * samples**power`."""

    unit_bytes: float
    power: int = 1
    # Whether this is a weight cast for mixed precision, which `shard_weights` casts again instead
    # of saving.
    is_cast_weight: bool = False

    def at(self, samples: int) -> float:
        return self.unit_bytes * math.pow(samples, self.power)


@dataclasses.dataclass(frozen=True, eq=False)
class Weight:
    """A variable; layers with tied weights have the same object."""

    shape: tuple[int, ...]
    itemsize: int = 4
    is_trainable: bool = True
    is_float: bool = True
    is_embedding: bool = False
    lookups: Sequence[Size] = ()  # if nothing else reads it; its gradient is then sparse

    @property
    def size_bytes(self) -> int:
        return self.itemsize * math.prod(self.shape)


class Layer(NamedTuple):
    """The weights that a layer reads, and the tensors that it saves for the backward pass."""

    weights: list[Weight]
    saved: list[Size]
    sample_bytes: int = 0  # in the first layer: of the inputs and targets of one sample


class Training(NamedTuple):
    """A model, how it is trained, and where; each rank has one device."""

    layers: Sequence[Layer]
    batch_size: int  # global
    slots: int  # values of optimizer state per weight
    hosts: int
    ranks_per_host: int
    fusion_bytes: int = DEFAULT_FUSION_BYTES

    @property
    def ranks(self) -> int:
        return self.hosts * self.ranks_per_host


class Parts(NamedTuple):
    """The bytes on a device during a step.

    They are added up, although not all peak at the same moment.
    """

    weights: float = 0.0
    gradients: float = 0.0
    optimizer_state: float = 0.0
    activations: float = 0.0
    buffers: float = 0.0


class Estimate(NamedTuple):
    """The memory of the fullest rank; the field names are keys of `tfdist plan --json`."""

    write: str  # the argument as the user writes it; empty for replicated training
    step_bytes: Parts
    runtime_bytes: float  # with the batches in the input pipeline
    training_bytes: float  # on a CPU: the peak until the last epoch ends
    cpu_bytes: float  # the same with the end of `fit`, which may gather the optimizer state
    device_bytes: float  # with a GPU: the peak on it
    host_bytes: float  # and that on its host


class Limits(NamedTuple):
    """The free memory of a host and of a GPU; if `device_bytes` is None, ranks train on CPUs."""

    host_bytes: float | None = None
    device_bytes: float | None = None

    def usage(self, estimate: Estimate, ranks_per_host: int) -> float:
        """Returns the larger of the fractions of host and GPU memory that an estimate takes."""
        on_host = ranks_per_host * (
            estimate.host_bytes if self.device_bytes else estimate.cpu_bytes
        )
        return max(
            on_host / (self.host_bytes or math.inf),
            estimate.device_bytes / (self.device_bytes or math.inf),
        )

    def cheapest(self, estimates: Sequence[Estimate], ranks_per_host: int) -> Estimate | None:
        return next(
            (estimate for estimate in estimates if self.usage(estimate, ranks_per_host) <= 1), None
        )


def estimate_options(job: Training) -> list[Estimate]:
    """Estimates the data-parallel options, in order of increasing communication.

    Example:
        >>> layers = [Layer([Weight((1000, 1000))], []) for _ in range(4)]
        >>> options = estimate_options(Training(layers, 32, slots=2, hosts=1, ranks_per_host=4))
        >>> [(option.write, option.step_bytes.optimizer_state / 1e6) for option in options]
        [('', 32.0), ('shard_optimizer=True', 8.0), ('shard_weights=True', 8.0)]
    """
    groups = {}
    if job.hosts > 1:
        groups["'hosts'"] = job.ranks_per_host
    groups["True"] = job.ranks

    weights = weights_of(job.layers)
    step = _step(job, _replicated(job, weights))
    estimates = [_estimate(job, "", step, _building(weights), _with_state(job, weights))]
    for option in (_shard_optimizer, _shard_weights):
        estimates += [option(job, value, ranks) for value, ranks in groups.items() if ranks > 1]
    return estimates


def fewest_hosts(job: Training, limits: Limits, max_ranks: int) -> tuple[int, Estimate] | None:
    """Returns the fewest hosts, above `job.hosts`, on which a data-parallel option fits in memory.

    The option's estimate is returned with that number. The global batch stays the same. The result
    is None if nothing fits with up to `max_ranks` ranks.
    """

    def cheapest(hosts: int) -> Estimate | None:
        return limits.cheapest(estimate_options(job._replace(hosts=hosts)), job.ranks_per_host)

    counts = range(job.hosts + 1, max_ranks // job.ranks_per_host + 1)
    hosts = counts.start + bisect.bisect_left(
        counts, True, key=lambda count: cheapest(count) is not None
    )
    if hosts not in counts:
        return None
    estimate = cheapest(hosts)
    if estimate is None:
        return None
    return hosts, estimate


def estimate_pipeline(job: Training, starts: Sequence[int]) -> Estimate:
    """Estimates a GPipe pipeline with one rank per stage; `starts` has each stage's first layer.

    A pipeline trains a copy of the model. Each rank also gathers the weights of the other stages in
    host memory, and after `fit` it gathers their optimizer state too.
    """
    weights = weights_of(job.layers)
    pipelines = job.ranks // len(starts)
    estimates = []
    for start, end in itertools.pairwise([*starts, len(job.layers)]):
        own = weights_of(job.layers[start:end])
        trained = [weight.size_bytes for weight in own if weight.is_trainable]
        step = Parts(
            _total(weights) + _total(own),
            2 * sum(trained),  # those of a micro-batch, and the sum
            job.slots * sum(trained),
            len(starts) * _activations(job.layers[start:end], job, micro_batches=len(starts)),
            (sum(trained) if pipelines > 1 else 0) + 2 * max(trained, default=0),
        )
        estimate = _estimate(
            job, f"pipelined={len(starts)}", step, _total(weights) + _building(own), 0
        )
        others = _with_state(job, weights) - _with_state(job, own)
        estimates.append(
            estimate._replace(
                training_bytes=estimate.training_bytes + _total(weights) - _total(own),
                cpu_bytes=estimate.cpu_bytes + others,
                host_bytes=estimate.host_bytes + others,
            )
        )
    return max(estimates, key=lambda estimate: estimate.device_bytes)._replace(
        training_bytes=max(estimate.training_bytes for estimate in estimates),
        cpu_bytes=max(estimate.cpu_bytes for estimate in estimates),
        host_bytes=max(estimate.host_bytes for estimate in estimates),
    )


def weights_of(layers: Sequence[Layer]) -> list[Weight]:
    """Returns the weights of some layers; a weight that layers share is listed once."""
    return list(dict.fromkeys(weight for layer in layers for weight in layer.weights))


def _shard_optimizer(job: Training, value: str, ranks: int) -> Estimate:
    weights = weights_of(job.layers)
    tables = [
        weight
        for weight in weights
        if weight.is_embedding and weight.is_trainable and weight.size_bytes >= MIN_TABLE_BYTES
    ]
    step = _step(
        job,
        _owned(job, [weight for weight in weights if weight not in tables], ranks),
        _sharded(job, tables, ranks),
    )
    estimate = _estimate(
        job, f"shard_optimizer={value}", step, _building(weights), _with_state(job, weights)
    )
    # After `fit`, a GPU keeps its shards, and the rest is gathered on the host. That can be all of
    # the state, since a rank also has a whole copy of what is split by rows.
    state = _with_state(job, weights) - _total(weights)
    return estimate._replace(
        device_bytes=max(sum(step), _building(weights)),
        host_bytes=estimate.host_bytes + _total(tables) + state,
    )


def _shard_weights(job: Training, value: str, ranks: int) -> Estimate:
    """Estimates `shard_weights`.

    Each weight is initialized on the device, and stays unsharded on the host until `fit`.
    """
    weights = weights_of(job.layers)
    large = [
        weight
        for weight in weights
        if weight.is_float and weight.size_bytes >= min_sharded_bytes(job.fusion_bytes)
    ]
    small = list(set(weights) - set(large))
    layers = [
        layer._replace(saved=[size for size in layer.saved if not size.is_cast_weight])
        for layer in job.layers
    ]
    step = _step(job._replace(layers=layers), _replicated(job, small), _sharded(job, large, ranks))
    estimate = _estimate(job, f"shard_weights={value}", step, _building(weights), 0)
    building = _total(small) + max((_building([weight]) for weight in weights), default=0)
    return estimate._replace(
        device_bytes=max(sum(step), building), host_bytes=estimate.host_bytes + _total(large)
    )


def _estimate(
    job: Training, write: str, step: Parts, building: float, after_fit: float
) -> Estimate:
    """Estimates the peaks from the bytes in a step, while building the model, and after `fit`.

    On a CPU, malloc keeps freed memory for the thread that had it, so variables and a step's
    tensors never reuse each other's memory.
    """
    weights = weights_of(job.layers)
    runtime = _RUNTIME_BYTES + _RUNTIME_BYTES_PER_VARIABLE * len(weights)
    runtime += (
        _INPUT_BATCHES
        * math.ceil(job.batch_size / job.ranks)
        * sum(layer.sample_bytes for layer in job.layers)
    )
    kept = _building([weight for weight in weights if weight.size_bytes < _MMAP_BYTES])
    training = max(building, sum(step), kept + step.gradients + step.activations + step.buffers)
    on_cpu = max(training, after_fit + step.gradients)
    return Estimate(
        write,
        step,
        runtime,
        training + runtime,
        on_cpu + runtime,
        max(building, sum(step), after_fit),
        runtime,
    )


def _replicated(job: Training, weights: Sequence[Weight]) -> Parts:
    """Counts the bytes of replicated weights, with the all-reduce buffers of their gradients."""
    trained = [weight for weight in weights if weight.is_trainable]
    buckets = (
        sum(_wire_bytes(weight) for weight in trained if not weight.lookups) if job.ranks > 1 else 0
    )
    gradients = sum(_gradient_bytes(job, weight) for weight in trained)
    return Parts(
        _total(weights),
        gradients,
        job.slots * _total(trained),
        0,
        buckets + _update_bytes(job, trained),
    )


def _owned(job: Training, weights: Sequence[Weight], ranks: int) -> Parts:
    """Counts the bytes of weights whose optimizer state is sharded.

    A rank holds all its local gradients, the summed gradients of the weights that it updates, and
    four bucket buffers: two buckets, each in packed and in unpacked form.
    """
    trained = [weight for weight in weights if weight.is_trainable]
    fair_bytes = _total(trained) / ranks
    split = {
        weight
        for weight in trained
        if weight.size_bytes > fair_bytes and len(weight.shape) > 1 and weight.shape[0] >= ranks
    }
    unsplit = [weight for weight in trained if weight not in split]
    loads = [0] * min(ranks, len(unsplit))
    owners = assign_to_ranks([weight.size_bytes for weight in unsplit], len(loads))
    for weight, owner in zip(unsplit, owners, strict=True):
        loads[owner] += weight.size_bytes
    own = max(loads, default=0) + sum(_shard_bytes(weight, ranks) for weight in split)
    update = max(_update_bytes(job, unsplit), _update_bytes(job, list(split)) / ranks)
    buffers = own + 4 * bucket_bytes(_total(trained), job.fusion_bytes) + update
    return Parts(_total(weights), _total(trained), job.slots * own, 0, buffers)


def _sharded(job: Training, weights: Sequence[Weight], ranks: int) -> Parts:
    """Counts the bytes of sharded weights.

    Weights are gathered in blocks of about `fusion_bytes`. Besides its shards, a rank holds two
    such blocks, their gradients, and a copy of the gradient that is being summed.
    """
    trained = [weight for weight in weights if weight.is_trainable]
    blocks: list[list[Weight]] = [[], []]
    for weight in weights:
        if _total(blocks[-1]) >= job.fusion_bytes:
            blocks.append([])
        if not weight.lookups:
            blocks[-1].append(weight)
    pairs = [first + second for first, second in itertools.pairwise(blocks)]
    gradients = sum(
        _gradient_bytes(job, weight) if weight.lookups else _shard_bytes(weight, ranks)
        for weight in trained
    )
    gradients += max(
        sum(weight.size_bytes for weight in pair if weight.is_trainable) for pair in pairs
    )
    gathered = max(map(_total, pairs)) + sum(
        size.at(job.batch_size) for weight in weights for size in weight.lookups
    )
    summed = max((_wire_bytes(weight) for weight in trained if not weight.lookups), default=0)
    shards = sum(_shard_bytes(weight, ranks) for weight in weights)
    state = sum(_shard_bytes(weight, ranks) for weight in trained)
    return Parts(
        shards,
        gradients,
        job.slots * state,
        0,
        gathered + summed + _update_bytes(job, trained) / ranks,
    )


def _activations(layers: Sequence[Layer], job: Training, micro_batches: int = 1) -> float:
    """Counts the saved tensors, and one micro-batch's gradients around the largest operation."""
    sizes = [
        size.at(math.ceil(job.batch_size / job.ranks)) for layer in layers for size in layer.saved
    ]
    return sum(sizes) + 2 * max(sizes, default=0) / micro_batches


def _building(weights: Sequence[Weight]) -> int:
    """Returns the peak while building weights; a random initializer makes two temporary tensors."""
    sizes = [weight.size_bytes for weight in weights]
    return max(
        (total + 2 * size for total, size in zip(itertools.accumulate(sizes), sizes, strict=True)),
        default=0,
    )


def _update_bytes(job: Training, trained: Sequence[Weight]) -> float:
    """Counts the bytes of the two temporary tensors of the largest weight's update.

    With optimizer state, these tensors have the full size of the weight even if its gradient is
    sparse.
    """
    return 2 * max(
        (weight.size_bytes if job.slots else _gradient_bytes(job, weight) for weight in trained),
        default=0,
    )


def _gradient_bytes(job: Training, weight: Weight) -> float:
    """Counts a gradient's bytes; sparse rows are gathered from all ranks, and then merged."""
    rows_bytes = sum(size.at(job.batch_size) for size in weight.lookups)
    return rows_bytes + min(rows_bytes, weight.size_bytes) if weight.lookups else weight.size_bytes


def _shard_bytes(weight: Weight, ranks: int) -> int:
    layout = RowLayout.of(weight.shape, ranks)
    return len(layout.rows_of(0)) * layout.width * weight.itemsize


def _wire_bytes(weight: Weight) -> int:
    return max(4, weight.itemsize) * math.prod(weight.shape)


def _with_state(job: Training, weights: Sequence[Weight]) -> int:
    trained = [weight for weight in weights if weight.is_trainable]
    return _total(weights) + job.slots * _total(trained)


def _total(weights: Sequence[Weight]) -> int:
    return sum(weight.size_bytes for weight in weights)


def _step(job: Training, *parts: Parts) -> Parts:
    totals = [sum(sizes) for sizes in zip(*parts, strict=True)]
    return Parts(*totals)._replace(activations=_activations(job.layers, job))

"""Estimates the peak memory of a rank under each way to divide a model, above a process that has
imported TensorFlow.
"""

import bisect
import dataclasses
import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

from tfdist.plans.assignment import assign_to_ranks
from tfdist.plans.buckets import DEFAULT_FUSION_BYTES, full_bytes
from tfdist.plans.shards import Layout, min_sharded_bytes, MIN_TABLE_BYTES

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
    # Of mixed precision; `shard_weights` casts it again instead of saving it.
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
    """The free memory of a host and of a GPU; without the latter, ranks train on CPUs."""

    host_bytes: float | None = None
    device_bytes: float | None = None

    def usage(self, estimate: Estimate, ranks_per_host: int) -> float:
        """The fraction that it takes of the scarcer memory."""
        on_host = ranks_per_host * (
            estimate.host_bytes if self.device_bytes else estimate.cpu_bytes
        )
        return max(
            on_host / (self.host_bytes or math.inf),
            estimate.device_bytes / (self.device_bytes or math.inf),
        )

    def cheapest(self, estimates: Sequence[Estimate], ranks_per_host: int) -> Estimate | None:
        return next((each for each in estimates if self.usage(each, ranks_per_host) <= 1), None)


def estimate_options(job: Training) -> list[Estimate]:
    """Estimates the data-parallel options, cheapest first: each waits for more communication than
    the one before.

    Example:
        >>> job = Training([Layer([Weight((1000, 1000))], []) for _ in range(4)], 32, slots=2, hosts=1, ranks_per_host=4)
        >>> [(each.write, each.step_bytes.optimizer_state / 1e6) for each in estimate_options(job)]
        [('', 32.0), ('shard_optimizer=True', 8.0), ('shard_weights=True', 8.0)]
    """
    groups = (
        {"'hosts'": job.ranks_per_host, "True": job.ranks} if job.hosts > 1 else {"True": job.ranks}
    )
    weights = weights_of(job.layers)
    found = [
        _estimate(
            job,
            "",
            _step(job, _replicated(job, weights)),
            _building(weights),
            _with_state(job, weights),
        )
    ]
    for option in (_shard_optimizer, _shard_weights):
        found += [option(job, value, ranks) for value, ranks in groups.items() if ranks > 1]
    return found


def fewest_hosts(job: Training, limits: Limits, max_ranks: int) -> tuple[int, Estimate] | None:
    """The smallest larger job in which a data-parallel option fits, at the same global batch
    size.
    """

    def cheapest(hosts: int) -> Estimate | None:
        return limits.cheapest(estimate_options(job._replace(hosts=hosts)), job.ranks_per_host)

    counts = range(job.hosts + 1, max_ranks // job.ranks_per_host + 1)
    hosts = counts.start + bisect.bisect_left(
        counts, True, key=lambda count: cheapest(count) is not None
    )
    return (hosts, found) if hosts in counts and (found := cheapest(hosts)) else None


def estimate_pipeline(job: Training, starts: Sequence[int]) -> Estimate:
    """Estimates GPipe with a rank for each stage, given their first layers.

    A pipeline trains a copy of the model, whose other stages are gathered on the host, after `fit`
    with their optimizer state.
    """
    weights = weights_of(job.layers)
    pipelines = job.ranks // len(starts)
    found = []
    for start, end in itertools.pairwise([*starts, len(job.layers)]):
        own = weights_of(job.layers[start:end])
        trained = [each.size_bytes for each in own if each.is_trainable]
        step = Parts(
            _total(weights) + _total(own),
            2 * sum(trained),  # those of a micro-batch, and the sum
            job.slots * sum(trained),
            len(starts) * _activations(job.layers[start:end], job, micro_batches=len(starts)),
            (sum(trained) if pipelines > 1 else 0) + 2 * max(trained, default=0),
        )
        each = _estimate(job, f"pipelined={len(starts)}", step, _total(weights) + _building(own), 0)
        others = _with_state(job, weights) - _with_state(job, own)
        found.append(
            each._replace(
                training_bytes=each.training_bytes + _total(weights) - _total(own),
                cpu_bytes=each.cpu_bytes + others,
                host_bytes=each.host_bytes + others,
            )
        )
    return max(found, key=lambda each: each.device_bytes)._replace(
        training_bytes=max(each.training_bytes for each in found),
        cpu_bytes=max(each.cpu_bytes for each in found),
        host_bytes=max(each.host_bytes for each in found),
    )


def weights_of(layers: Sequence[Layer]) -> list[Weight]:
    """The weights of some layers, tied ones once."""
    return list(dict.fromkeys(weight for layer in layers for weight in layer.weights))


def _shard_optimizer(job: Training, value: str, ranks: int) -> Estimate:
    weights = weights_of(job.layers)
    tables = [
        each
        for each in weights
        if each.is_embedding and each.is_trainable and each.size_bytes >= MIN_TABLE_BYTES
    ]
    step = _step(
        job,
        _owned(job, [each for each in weights if each not in tables], ranks),
        _sharded(job, tables, ranks),
    )
    found = _estimate(
        job, f"shard_optimizer={value}", step, _building(weights), _with_state(job, weights)
    )
    return found._replace(host_bytes=found.host_bytes + _total(tables))


def _shard_weights(job: Training, value: str, ranks: int) -> Estimate:
    """Each weight is initialized on the device, and waits whole on the host until `fit`."""
    weights = weights_of(job.layers)
    large = [
        each
        for each in weights
        if each.is_float and each.size_bytes >= min_sharded_bytes(job.fusion_bytes)
    ]
    small = list(set(weights) - set(large))
    layers = [
        layer._replace(saved=[each for each in layer.saved if not each.is_cast_weight])
        for layer in job.layers
    ]
    step = _step(job._replace(layers=layers), _replicated(job, small), _sharded(job, large, ranks))
    found = _estimate(job, f"shard_weights={value}", step, _building(weights), 0)
    building = _total(small) + max((_building([each]) for each in weights), default=0)
    return found._replace(
        device_bytes=max(sum(step), building), host_bytes=found.host_bytes + _total(large)
    )


def _estimate(
    job: Training, write: str, step: Parts, building: float, after_fit: float
) -> Estimate:
    """On a CPU, malloc keeps freed memory for the thread that had it: variables and a step's
    tensors never reuse each other's.
    """
    weights = weights_of(job.layers)
    runtime = _RUNTIME_BYTES + _RUNTIME_BYTES_PER_VARIABLE * len(weights)
    runtime += (
        _INPUT_BATCHES
        * math.ceil(job.batch_size / job.ranks)
        * sum(layer.sample_bytes for layer in job.layers)
    )
    kept = _building([each for each in weights if each.size_bytes < _MMAP_BYTES])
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
    """All dense gradients are copied into buckets, which a pool keeps."""
    trained = [each for each in weights if each.is_trainable]
    buckets = sum(_wire_bytes(each) for each in trained if not each.lookups) if job.ranks > 1 else 0
    gradients = sum(_gradient_bytes(job, each) for each in trained)
    return Parts(
        _total(weights),
        gradients,
        job.slots * _total(trained),
        0,
        buckets + _update_bytes(job, trained),
    )


def _owned(job: Training, weights: Sequence[Weight], ranks: int) -> Parts:
    """A rank has all its local gradients, the sums of those that it owns, and two buckets, each
    packed and unpacked.
    """
    trained = [each for each in weights if each.is_trainable]
    fair_bytes = _total(trained) / ranks
    split = {
        each
        for each in trained
        if each.size_bytes > fair_bytes and len(each.shape) > 1 and each.shape[0] >= ranks
    }
    whole = [each for each in trained if each not in split]
    loads = [0] * min(ranks, len(whole))
    for each, owner in zip(
        whole, assign_to_ranks([each.size_bytes for each in whole], len(loads)), strict=True
    ):
        loads[owner] += each.size_bytes
    own = max(loads, default=0) + sum(_shard_bytes(each, ranks) for each in split)
    update = max(_update_bytes(job, whole), _update_bytes(job, list(split)) / ranks)
    buffers = own + 4 * full_bytes(_total(trained), job.fusion_bytes) + update
    return Parts(_total(weights), _total(trained), job.slots * own, 0, buffers)


def _sharded(job: Training, weights: Sequence[Weight], ranks: int) -> Parts:
    """Besides its shards a rank has two blocks of whole weights, their gradients, and the copy of
    one that is being summed.
    """
    trained = [each for each in weights if each.is_trainable]
    blocks: list[list[Weight]] = [[], []]
    for each in weights:
        if _total(blocks[-1]) >= job.fusion_bytes:
            blocks.append([])
        blocks[-1] += [] if each.lookups else [each]
    pairs = [first + second for first, second in itertools.pairwise(blocks)]
    gradients = sum(
        _gradient_bytes(job, each) if each.lookups else _shard_bytes(each, ranks)
        for each in trained
    )
    gradients += max(sum(each.size_bytes for each in pair if each.is_trainable) for pair in pairs)
    gathered = max(map(_total, pairs)) + sum(
        size.at(job.batch_size) for each in weights for size in each.lookups
    )
    summed = max((_wire_bytes(each) for each in trained if not each.lookups), default=0)
    shards, state = (sum(_shard_bytes(each, ranks) for each in some) for some in (weights, trained))
    return Parts(
        shards,
        gradients,
        job.slots * state,
        0,
        gathered + summed + _update_bytes(job, trained) / ranks,
    )


def _activations(layers: Sequence[Layer], job: Training, micro_batches: int = 1) -> float:
    """The saved tensors, and for one micro-batch at a time the gradients that enter and leave the
    largest operation.
    """
    sizes = [
        size.at(math.ceil(job.batch_size / job.ranks)) for layer in layers for size in layer.saved
    ]
    return sum(sizes) + 2 * max(sizes, default=0) / micro_batches


def _building(weights: Sequence[Weight]) -> int:
    """A random initializer draws, scales and shifts, which makes two temporary tensors."""
    sizes = [each.size_bytes for each in weights]
    return max(
        (total + 2 * size for total, size in zip(itertools.accumulate(sizes), sizes, strict=True)),
        default=0,
    )


def _update_bytes(job: Training, trained: Sequence[Weight]) -> float:
    """An update has two temporary tensors; optimizer state makes them dense even if the gradient is
    sparse.
    """
    return 2 * max(
        (each.size_bytes if job.slots else _gradient_bytes(job, each) for each in trained),
        default=0,
    )


def _gradient_bytes(job: Training, weight: Weight) -> float:
    """The rows of a sparse gradient are gathered from all ranks, and then merged."""
    rows_bytes = sum(size.at(job.batch_size) for size in weight.lookups)
    return rows_bytes + min(rows_bytes, weight.size_bytes) if weight.lookups else weight.size_bytes


def _shard_bytes(weight: Weight, ranks: int) -> int:
    layout = Layout.of(weight.shape, ranks)
    return len(layout.rows_of(0)) * layout.width * weight.itemsize


def _wire_bytes(weight: Weight) -> int:
    return max(4, weight.itemsize) * math.prod(weight.shape)


def _with_state(job: Training, weights: Sequence[Weight]) -> int:
    return sum(each.size_bytes * (1 + job.slots * each.is_trainable) for each in weights)


def _total(weights: Sequence[Weight]) -> int:
    return sum(each.size_bytes for each in weights)


def _step(job: Training, *parts: Parts) -> Parts:
    return Parts(*(sum(each) for each in zip(*parts, strict=True)))._replace(
        activations=_activations(job.layers, job)
    )

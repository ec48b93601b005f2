"""Predicts the step time of each strategy setting, and recommends one."""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from tfdist.plans.algorithms import predict_s
from tfdist.plans.cost import Link, Network
from tfdist.plans.waiting import mean_step_s

_AS_GOOD = 1.1  # a smaller speed-up is not worth changing the results
_EQUAL = 1.02  # a smaller difference is within the error of the prediction
_SAMPLE_TENSORS = 24
_SAMPLE_ELEMENTS = 2**23
# Factors, either way: of compute and transfer, and of what an exchange adds to them.
_TIME_ERROR = 1.15
_OVERHEAD_ERROR = 1.5
# No probe times the end of a round of local SGD; rounds have taken up to 0.05 s longer.
_ROUND_ERROR_S = 0.06
_SCATTER_SHARE = 0.6  # of an elementwise codec's work; the all-gather has the rest

# These two are fitted, to the models "dense", "conv" and "wide" of benchmarks/advice.py.
EXCHANGE_S = 0.003  # where no job measures it
# Sending and receiving a byte takes the cores as long as adding it this many times.
COPY_PASSES = 10

DGC = "optimizer=tfdist.optimizers.DGC(flush_momentum=True)"

Shapes = tuple[tuple[int, ...], ...]

CHANGES = ("nothing", "gradients", "weights")
"""What a setting may alter, mildest first.

"gradients" means that gradients are rounded or delayed. "weights" means that the weights differ
from those of single-process training.
"""

SYNC_POLICIES: dict[str, tuple[dict[str, int], int]] = {
    "sync=tfdist.sync.LocalSGD(8)": ({"every_steps": 8}, 1),
    "sync=tfdist.sync.BoundedStaleness(3)": ({"staleness": 3}, 3),
    "sync=tfdist.sync.DiLoCo(50)": ({"every_steps": 50}, 2),
}
"""For each sync policy: its arguments for `mean_step_s`, and the weight copies that it stores."""


class Job(NamedTuple):
    """The model's size and step time, and the cluster that trains it."""

    bucket_bytes: Sequence[int]  # of the gradients, in float32
    hosts: int
    ranks_per_host: int
    step_s: float  # compute time of a rank for its shard of a batch
    spread_s: float = 0.0  # the standard deviation of that
    slots: int = 2  # values of optimizer state per weight: 2 for Adam, 1 for momentum
    # Overhead of each exchange besides the transfer, which overlaps with nothing.
    exchange_s: float = 0.0
    copy_s: float = 0.0  # the time that each byte sent takes from computing
    update_s: float = 0.0  # the part of `step_s` in which the optimizer updates all weights

    @property
    def ranks(self) -> int:
        return self.hosts * self.ranks_per_host

    @property
    def weight_bytes(self) -> int:
        return sum(self.bucket_bytes)


class Compression(NamedTuple):
    """The measured effect of a compressor on all gradients."""

    ratio: float  # how many times fewer bytes are sent
    compute_s: float  # on a rank, with packing and unpacking
    residuals: int = 0  # arrays of the gradients' size that it stores
    messages: int = 1  # sequential collectives per step


class Setting(NamedTuple):
    """A strategy setting and its predicted costs.

    The field names are keys of `tfdist plan --json`.
    """

    write: str  # the argument as the user writes it; empty for the default
    changes: int  # an index into `CHANGES`
    step_s: float
    sent_bytes: float  # per host and step
    # Per host: weights, gradients, optimizer state and the setting's own state, without
    # activations.
    memory_bytes: float
    low_s: float = 0.0  # the likely range of `step_s`
    high_s: float = math.inf


def predict_settings(
    job: Job, network: Network, compressions: Mapping[str, Compression]
) -> list[Setting]:
    """Predicts the default setting and its alternatives.

    ```
    default         the slowest rank's compute + overhead
                    + the all-reduce that the backward pass does not hide (see `mean_step_s`);
                    packing and copying count as compute, and nothing hides the last bucket
    compressed      fewer bytes between hosts, plus the time to encode and decode;
                    "none" is the cost of packing alone
    sharded         each of N ranks runs 1/N of the update, but half of the all-reduce follows it
                    as a second exchange: the all-gather of the new weights, never compressed
    sync policy     an all-reduce of all weights every H steps, without overlap
    ```

    The default is first in the list, followed by the settings that change one option. Last come
    sharding and the sync policies, combined with each compressor that they accept.

    Example:
        >>> wire = Network(inside=Link(1e-5, 1e10), across=Link(1e-4, 1e7), add_bytes_per_s=1e10)
        >>> job = Job([10**6] * 10, 2, ranks_per_host=1, step_s=0.5)
        >>> settings = predict_settings(job, wire, {"int8": Compression(4, 0.01)})
        >>> [setting.write for setting in settings[:4]]
        ['', 'shard_optimizer=True', "compression='int8'", 'sync=tfdist.sync.LocalSGD(8)']
        >>> advise(settings).write
        "compression='int8'"
    """
    plain = _exchange(job, network, compressions.get("none", Compression(1, 0)))
    settings = [_replicated(job, "", plain)]
    if job.ranks_per_host > 1:
        fewer = job._replace(ranks_per_host=1)
        settings.append(
            _replicated(fewer, "one process a host", _exchange(fewer, network, plain.codec))
        )
    # Only traffic between hosts is compressed.
    codecs = {
        name: _exchange(job, network, codec)
        for name, codec in compressions.items()
        if name != "none" and job.hosts > 1
    }
    dgc = codecs.pop("dgc", None)
    settings += _sharded(job, "", plain, plain)
    settings += _sharded_within_hosts(job, network, plain)
    settings += [
        _replicated(job, f"compression={name!r}", exchange) for name, exchange in codecs.items()
    ]
    if dgc is not None:
        setting = _replicated(job._replace(slots=1), DGC, dgc, last_share=1)
        # DGC is momentum SGD, so it does not train as an optimizer with more state does.
        settings.append(setting._replace(changes=1 if job.slots <= 1 else 2))
    settings += _with_sync_policy(job, "", plain)

    for name, exchange in codecs.items():
        suffix = f", compression={name!r}"
        settings += _sharded(job, suffix, exchange, plain, all_reduces=name == "powersgd")
        if name != "powersgd":
            settings += _with_sync_policy(job, suffix, exchange)
    return settings


def advise(settings: Sequence[Setting], memory_bytes: float | None = None) -> Setting | None:
    """Recommends a setting; returns None if no setting fits into memory.

    Of the settings within 10 % of the fastest, it keeps those that alter training least (see
    `CHANGES`). Of these, it takes the first that is within 2 % of the fastest one kept.
    `memory_bytes` is per host; None is unlimited.
    """
    fitting = [
        setting
        for setting in settings
        if memory_bytes is None or setting.memory_bytes <= memory_bytes
    ]
    if not fitting:
        return None
    good = _within(fitting, _AS_GOOD)
    least = min(setting.changes for setting in good)
    return _within([setting for setting in good if setting.changes == least], _EQUAL)[0]


def sample_shapes(shapes: Sequence[Sequence[int]]) -> Shapes:
    """Picks representative gradients to time: every n-th by size, with huge ones cropped.

    All gradients of a small model are kept.

    Example:
        >>> sample_shapes([(3, 4), (0,), (10**6, 1024)])
        ((3, 4), (4096, 1024))
    """

    def crop(shape: Sequence[int], limit: int = _SAMPLE_ELEMENTS // 2) -> tuple[int, ...]:
        if math.prod(shape) <= limit:
            return tuple(shape)
        columns = min(shape[-1], math.isqrt(limit))
        return (limit // columns, columns) if len(shape) > 1 else (limit,)

    cropped = [crop(shape) for shape in shapes if math.prod(shape)]
    stride = math.ceil(
        max(1, len(cropped) / _SAMPLE_TENSORS, sum(map(math.prod, cropped)) / _SAMPLE_ELEMENTS)
    )
    by_size = sorted(range(len(cropped)), key=lambda index: -math.prod(cropped[index]))
    return tuple(cropped[index] for index in sorted(by_size[::stride]))


def _within(settings: Sequence[Setting], factor: float) -> list[Setting]:
    fastest_s = min(setting.step_s for setting in settings)
    return [setting for setting in settings if setting.step_s <= factor * fastest_s]


class _Exchange(NamedTuple):
    """The costs of one all-reduce of all gradients."""

    codec: Compression
    wire_s: float
    work_s: float  # on the cores that compute
    sent_bytes: float  # per host


def _exchange(job: Job, network: Network, codec: Compression) -> _Exchange:
    across = Link(network.across.latency_s, network.across.bytes_per_s * codec.ratio)
    sent_bytes = 2 * job.weight_bytes * (job.hosts - 1) / job.hosts / codec.ratio
    work_s = codec.compute_s + job.copy_s * sent_bytes if job.ranks > 1 else 0.0
    return _Exchange(
        codec, _all_reduce_s(job, dataclasses.replace(network, across=across)), work_s, sent_bytes
    )


def _replicated(
    job: Job, write: str, exchange: _Exchange, last_share: float | None = None
) -> Setting:
    return _setting(
        job, write, exchange, functools.partial(_overlapped_s, job, exchange, last_share), job.slots
    )


def _sharded(
    job: Job, suffix: str, exchange: _Exchange, plain: _Exchange, *, all_reduces: bool = False
) -> Iterator[Setting]:
    """Predicts `shard_optimizer=True`; yields nothing with one rank or without optimizer state.

    Gradients are reduce-scattered, or all-reduced if `all_reduces` is set, as for PowerSGD.
    """
    if all_reduces:
        share = 1.0
        work_s = exchange.work_s + plain.work_s / 2
    else:
        share = 0.5
        work_s = plain.work_s + _SCATTER_SHARE * (exchange.work_s - plain.work_s)
    sharded = _Exchange(
        exchange.codec,
        share * exchange.wire_s,
        work_s,
        share * exchange.sent_bytes + plain.sent_bytes / 2,
    )

    step_s = functools.partial(_sharded_step_s, job, sharded, job.ranks, plain.wire_s / 2)
    if job.ranks > 1 and job.slots:
        yield _setting(job, f"shard_optimizer=True{suffix}", sharded, step_s, job.slots / job.ranks)


def _sharded_within_hosts(job: Job, network: Network, plain: _Exchange) -> Iterator[Setting]:
    """Predicts `shard_optimizer="hosts"`, whose all-gather does not cross the network."""
    if job.hosts == 1 or job.ranks_per_host == 1 or not job.slots:
        return
    gather_s = _all_reduce_s(job._replace(hosts=1), network) / 2
    sharded = plain._replace(wire_s=max(0.0, plain.wire_s - gather_s))
    step_s = functools.partial(_sharded_step_s, job, sharded, job.ranks_per_host, gather_s)
    yield _setting(job, "shard_optimizer='hosts'", sharded, step_s, job.slots / job.ranks_per_host)


def _sharded_step_s(
    job: Job, gradients: _Exchange, num_shards: int, gather_s: float, factor: float
) -> float:
    shortened = job._replace(step_s=job.step_s - job.update_s * (1 - 1 / num_shards))
    return _overlapped_s(shortened, gradients, None, factor) + gather_s + factor * job.exchange_s


def _with_sync_policy(job: Job, suffix: str, exchange: _Exchange) -> Iterator[Setting]:
    def step_s(policy: dict[str, int], factor: float) -> float:
        every = policy.get("every_steps", 1)
        # A round also copies and updates the weights.
        work_s = exchange.work_s + (job.copy_s * job.weight_bytes if every > 1 else 0)
        compute_s = job.step_s + factor * work_s / every
        return (
            mean_step_s(job.ranks, compute_s, job.spread_s, exchange.wire_s, **policy)
            + factor * job.exchange_s / every
        )

    if job.ranks <= 1:
        return
    for write, (policy, copies) in SYNC_POLICIES.items():
        setting = _setting(
            job, write + suffix, exchange, functools.partial(step_s, policy), job.slots + copies
        )
        every = policy.get("every_steps", 1)
        high_s = setting.high_s + (_ROUND_ERROR_S / every if every > 1 else 0)
        yield setting._replace(changes=2, sent_bytes=exchange.sent_bytes / every, high_s=high_s)


def _setting(
    job: Job, write: str, exchange: _Exchange, step_s: Callable[[float], float], state: float
) -> Setting:
    """Builds a setting with its memory and the likely range of its step time.

    `step_s(factor)` returns the step time with all overheads multiplied by `factor`. `state` is the
    number of weight-sized arrays that a rank stores besides weights, gradients and residuals.
    """
    memory_bytes = (2 + state + exchange.codec.residuals) * job.weight_bytes * job.ranks_per_host
    return Setting(
        write=write,
        changes=0 if exchange.codec.ratio == 1 else 1,
        step_s=step_s(1),
        sent_bytes=exchange.sent_bytes,
        memory_bytes=memory_bytes,
        low_s=step_s(_TIME_ERROR / _OVERHEAD_ERROR) / _TIME_ERROR,
        high_s=step_s(_OVERHEAD_ERROR / _TIME_ERROR) * _TIME_ERROR,
    )


def _overlapped_s(job: Job, exchange: _Exchange, last_share: float | None, factor: float) -> float:
    """Predicts the time of a step whose backward pass overlaps with the transfer.

    `last_share` is the fraction of the transfer that cannot overlap; by default, that of the last
    bucket. `factor` multiplies all overheads.
    """
    last_share = last_share or sum(job.bucket_bytes[-1:]) / max(1, job.weight_bytes)
    mean_s = functools.partial(
        mean_step_s, job.ranks, job.step_s + factor * exchange.work_s, job.spread_s
    )
    overhead_s = factor * job.exchange_s * exchange.codec.messages if job.ranks > 1 else 0.0
    return max(mean_s(exchange.wire_s), mean_s(0) + last_share * exchange.wire_s) + overhead_s


def _all_reduce_s(job: Job, network: Network) -> float:
    """Predicts the all-reduce time, with the fastest algorithm for each bucket."""
    hosts = [
        range(first, first + job.ranks_per_host)
        for first in range(0, job.ranks, job.ranks_per_host)
    ]
    return sum(min(predict_s(hosts, size, network).values()) for size in job.bucket_bytes)

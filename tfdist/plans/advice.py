"""Predicts the step time of each strategy setting, and recommends one."""

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from tfdist.plans.algorithms import predict_s
from tfdist.plans.cost import Link, Network
from tfdist.plans.waiting import mean_step_s

_AS_GOOD = 1.1  # a smaller speed-up is not worth changing the results
_EQUAL = 1.02  # a smaller difference is within the error of the prediction

CHANGES = ("nothing", "gradients", "weights")
"""What a setting may alter, mildest first: gradients are rounded or delayed; weights differ from single-process training."""

SYNC_POLICIES: dict[str, tuple[dict[str, int], int]] = {
    "sync=tfdist.sync.LocalSGD(8)": ({"every_steps": 8}, 1),
    "sync=tfdist.sync.BoundedStaleness(3)": ({"staleness": 3}, 3),
    "sync=tfdist.sync.DiLoCo(50)": ({"every_steps": 50}, 2),
}
"""Sync policies: their arguments for `mean_step_s`, and how many copies of the weights each stores."""


class Job(NamedTuple):
    """The model's size and step time, and the cluster that trains it."""

    bucket_bytes: Sequence[int]  # of the gradients, in float32
    hosts: int
    ranks_per_host: int
    step_s: float  # compute time of a rank for its shard of a batch
    spread_s: float = 0.0  # the standard deviation of that
    slots: int = 2  # values of optimizer state per weight: 2 for Adam, 1 for momentum
    exchange_s: float = 0.0  # overhead of each exchange besides the transfer, which overlaps with nothing

    @property
    def ranks(self) -> int:
        return self.hosts * self.ranks_per_host

    @property
    def weight_bytes(self) -> int:
        return sum(self.bucket_bytes)


class Compression(NamedTuple):
    """The measured effect of a compressor on all gradients."""

    ratio: float  # how many times fewer bytes are sent
    compute_s: float  # on a rank
    residuals: int = 0  # arrays of the gradients' size that it stores
    messages: int = 1  # sequential collectives per step


class Setting(NamedTuple):
    """A strategy setting and its predicted costs; the field names are keys of `tfdist plan --json`."""

    write: str  # the argument as the user writes it; empty for the default
    changes: int  # an index into `CHANGES`
    step_s: float
    sent_bytes: float  # per host and step
    memory_bytes: float  # per host: weights, gradients, optimizer state and the setting's own state, without activations


def predict_settings(job: Job, network: Network, compressions: Mapping[str, Compression]) -> list[Setting]:
    """Predicts the default setting and its alternatives.

    ```
    default         the slowest rank's compute + the all-reduce that the backward pass does not hide (see `mean_step_s`) + overhead
    compressed      fewer bytes between hosts, plus the time to encode and decode
    sharded         half of the all-reduce follows the step: the all-gather of the new weights
    sync policy     an all-reduce of all weights every H steps, without overlap
    ```

    Example:
        >>> wire = Network(inside=Link(1e-5, 1e10), across=Link(1e-4, 1e7), add_bytes_per_s=1e10)
        >>> found = predict_settings(Job([10**7], hosts=2, ranks_per_host=1, step_s=0.5), wire, {"int8": Compression(4, 0.01)})
        >>> [setting.write for setting in found[:4]]
        ['', 'shard_optimizer=True', "compression='int8'", 'sync=tfdist.sync.LocalSGD(8)']
        >>> advise(found).write
        "compression='int8'"
    """
    return [*_exact(job, network), *_compressed(job, network, compressions), *_with_sync_policy(job, network)]


def advise(settings: Sequence[Setting], memory_bytes: float | None = None) -> Setting | None:
    """Recommends the mildest setting within 10 % of the fastest; None if none fits into memory.

    Among equally mild ones it takes the first within 2 % of their fastest. `memory_bytes` is per host; None is unlimited.
    """
    fitting = [each for each in settings if memory_bytes is None or each.memory_bytes <= memory_bytes]
    if not fitting:
        return None
    good = _within(fitting, _AS_GOOD)
    least = min(each.changes for each in good)
    return _within([each for each in good if each.changes == least], _EQUAL)[0]


def _within(settings: Sequence[Setting], factor: float) -> list[Setting]:
    fastest_s = min(each.step_s for each in settings)
    return [each for each in settings if each.step_s <= factor * fastest_s]


def _exact(job: Job, network: Network) -> Iterator[Setting]:
    reduce_s, arrays = _all_reduce_s(job, network), 2 + job.slots
    yield _setting(job, "", 0, _step_s(job, reduce_s), arrays=arrays)
    if job.ranks_per_host > 1:
        fewer = job._replace(ranks_per_host=1)
        yield _setting(fewer, "one process a host", 0, _step_s(fewer, _all_reduce_s(fewer, network)), arrays=arrays)
    if job.ranks > 1 and job.slots:
        step_s = _step_s(job, reduce_s / 2) + reduce_s / 2
        yield _setting(job, "shard_optimizer=True", 0, step_s, arrays=2 + job.slots / job.ranks)


def _compressed(job: Job, network: Network, compressions: Mapping[str, Compression]) -> Iterator[Setting]:
    """Only traffic between hosts is compressed."""
    for name, compression in compressions.items() if job.hosts > 1 else ():
        across = Link(network.across.latency_s, network.across.bytes_per_s * compression.ratio)
        slower = job._replace(step_s=job.step_s + compression.compute_s, exchange_s=job.exchange_s * compression.messages)
        step_s = _step_s(slower, _all_reduce_s(job, dataclasses.replace(network, across=across)))
        arrays = 2 + job.slots + compression.residuals
        yield _setting(job, f"compression={name!r}", 1, step_s, sent=1 / compression.ratio, arrays=arrays)


def _with_sync_policy(job: Job, network: Network) -> Iterator[Setting]:
    reduce_s = _all_reduce_s(job, network)
    for write, (policy, copies) in SYNC_POLICIES.items() if job.ranks > 1 else ():
        sent = 1 / policy.get("every_steps", 1)
        yield _setting(job, write, 2, _step_s(job, reduce_s, **policy), sent=sent, arrays=2 + job.slots + copies)


def _setting(job: Job, write: str, changes: int, step_s: float, *, arrays: float, sent: float = 1.0) -> Setting:
    sent_bytes = 2 * job.weight_bytes * (job.hosts - 1) / job.hosts
    return Setting(write, changes, step_s, sent * sent_bytes, arrays * job.weight_bytes * job.ranks_per_host)


def _step_s(job: Job, reduce_s: float, **policy: int) -> float:
    return mean_step_s(job.ranks, job.step_s, job.spread_s, reduce_s, **policy) + job.exchange_s / policy.get("every_steps", 1)


def _all_reduce_s(job: Job, network: Network) -> float:
    """Uses the fastest algorithm for each bucket."""
    hosts = [range(first, first + job.ranks_per_host) for first in range(0, job.ranks, job.ranks_per_host)]
    return sum(min(predict_s(hosts, size, network).values()) for size in job.bucket_bytes)

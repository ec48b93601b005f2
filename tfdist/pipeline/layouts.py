"""A cost model that predicts the step time of each way to divide ranks into pipelines."""

from __future__ import annotations

import collections
import dataclasses
import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

from tfdist.pipeline.partition import partition
from tfdist.pipeline.schedule import eager_1f1b, FORWARD, Slot
from tfdist.plans.algorithms import predict_s
from tfdist.plans.cost import Network
from tfdist.plans.pipelines import pipelines_of
from tfdist.plans.waiting import BACKWARD, mean_step_s

_EPSILON_S = 1e-12


class Profile(NamedTuple):
    """The measured costs of a model."""

    layer_s: Sequence[float]  # forward and backward; only their proportions count
    layer_bytes: Sequence[float]  # of weights
    # The size of a sample's activations after each layer, where the model may be cut.
    activation_bytes: Sequence[float]
    fixed_s: float  # of a forward and a backward pass of an empty batch
    sample_s: float  # what each sample adds

    def with_step(self, batch: int, step_s: float) -> Profile:
        """Scales the times to the step time that `fit` shows in one process."""
        factor = step_s / (self.fixed_s + batch * self.sample_s)
        return self._replace(fixed_s=factor * self.fixed_s, sample_s=factor * self.sample_s)


class PipelineLayout(NamedTuple):
    """A division of the ranks into data-parallel pipelines, with its predicted costs."""

    pipelines: int
    stages: int  # the ranks of each
    microbatches: int  # of a pipeline's shard
    step_s: float
    weight_bytes: float  # of the largest stage


def predict_layouts(
    profile: Profile,
    batch: int,
    hosts: int,
    ranks_per_host: int,
    network: Network,
    microbatches: Sequence[int] = (),
    *,
    share_cores: bool = True,
) -> list[PipelineLayout]:
    """Returns every division of the ranks into pipelines, with its fastest micro-batch count.

    The count is chosen from `microbatches`, or by default from 1, 2, 4 and 8 times the number of
    stages. `share_cores` is as for `passes_s`.
    """
    ranks = hosts * ranks_per_host
    host_of = [rank // ranks_per_host for rank in range(ranks)]
    fastest = []
    for stages in range(1, min(ranks, len(profile.layer_s)) + 1):
        if ranks % stages == 0 and batch * stages >= ranks:
            samples = batch * stages / ranks
            tried = microbatches or [times * stages for times in (1, 2, 4, 8)]
            counts = [count for count in tried if stages > 1 and count <= samples]
            layouts = [
                _predict(profile, samples, stages, count, host_of, network, share_cores)
                for count in counts or [1]
            ]
            fastest.append(min(layouts, key=lambda layout: layout.step_s))
    return fastest


def _predict(
    profile: Profile,
    samples: float,
    stages: int,
    microbatches: int,
    host_of: Sequence[int],
    network: Network,
    share_cores: bool,
) -> PipelineLayout:
    parts = list(itertools.pairwise([*partition(profile.layer_s, stages), len(profile.layer_s)]))
    model_s = profile.fixed_s + profile.sample_s * samples / microbatches
    costs = []
    for start, end in parts:
        time_s = model_s * sum(profile.layer_s[start:end]) / sum(profile.layer_s)
        sent_bytes = profile.activation_bytes[end - 1] * samples / microbatches
        costs.append(StageCost((1 - BACKWARD) * time_s, BACKWARD * time_s, sent_bytes))
    pipelines = pipelines_of(len(host_of), stages)
    step_s = passes_s(
        eager_1f1b(stages, microbatches),
        costs,
        pipelines,
        host_of,
        network,
        share_cores=share_cores,
    )
    weight_bytes = max(sum(profile.layer_bytes[start:end]) for start, end in parts)
    all_reduce_s = max(
        _all_reduce_s(peers, host_of, weight_bytes, network)
        for peers in zip(*pipelines, strict=True)
    )
    # A pipeline all-reduces after all passes; without stages, the all-reduce overlaps with the
    # backward pass.
    if stages > 1:
        step_s += all_reduce_s
    else:
        step_s = mean_step_s(len(host_of), step_s, 0.0, all_reduce_s)
    return PipelineLayout(len(pipelines), stages, microbatches, step_s, weight_bytes)


def _all_reduce_s(
    ranks: Sequence[int], host_of: Sequence[int], size_bytes: float, network: Network
) -> float:
    """Returns the time of an all-reduce over the ranks that have the same stage."""
    rank_hosts = [host_of[rank] for rank in ranks]
    hosts = [
        [number for number, rank_host in enumerate(rank_hosts) if rank_host == host]
        for host in sorted(set(rank_hosts))
    ]
    return min(predict_s(hosts, math.ceil(size_bytes), network).values())


class StageCost(NamedTuple):
    """The cost of a stage for one micro-batch, when nothing else runs."""

    forward_s: float
    backward_s: float
    sent_bytes: float  # to the next stage, and as much comes back


def passes_s(
    slots: Sequence[Slot],
    costs: Sequence[StageCost],
    pipelines: Sequence[Sequence[int]],
    host_of: Sequence[int],
    network: Network,
    *,
    share_cores: bool = True,
) -> float:
    """Simulates a step in which each rank runs its passes in order, as their inputs arrive.

    Messages from one host to another go one after the other. With `share_cores`, n ranks of a host
    that compute at the same time each take n times as long. Pass False for ranks that have GPUs of
    their own.

    Example:
        >>> from tfdist.pipeline.schedule import gpipe
        >>> from tfdist.plans.cost import Link
        >>> wire = Network(Link(0.0, 1e9), Link(0.0, 1e9), 1e9)
        >>> round(passes_s(gpipe(2, 4), [StageCost(1.0, 2.0, 0.0)] * 2, [(0, 1)], [0, 1], wire), 6)
        15.0
    """
    of_stage = [
        [slot for slot in sorted(slots) if slot.stage == stage] for stage in range(len(costs))
    ]
    left = {}
    pipeline_of = {}
    for ranks in pipelines:
        for stage, rank in enumerate(ranks):
            left[rank] = collections.deque(of_stage[stage])
            pipeline_of[rank] = ranks

    simulation = _Simulation(left, pipeline_of, costs, host_of, network, share_cores)
    while simulation.advance():
        pass
    return simulation.now_s


@dataclasses.dataclass
class _Simulation:
    """The state of a discrete-event simulation."""

    left: dict[int, collections.deque[Slot]]  # the passes that each rank has not started
    pipeline_of: dict[int, Sequence[int]]
    costs: Sequence[StageCost]
    host_of: Sequence[int]
    network: Network
    share_cores: bool
    now_s: float = 0.0
    # The pass of each busy rank, and the seconds that are left of it if the rank has a core for
    # itself.
    running: dict[int, tuple[Slot, float]] = dataclasses.field(default_factory=dict)
    arrives_s: dict[tuple[int, str, int], float] = dataclasses.field(default_factory=dict)
    link_free_s: dict[tuple[int, int], float] = dataclasses.field(default_factory=dict)

    def advance(self) -> bool:
        """Advances to the next end of a pass or arrival of a message.

        Returns False if no such event is left.
        """
        for rank, slots in self.left.items():
            if rank not in self.running and slots and self._is_ready(rank, slots[0]):
                slot = slots.popleft()
                cost = self.costs[slot.stage]
                self.running[rank] = (
                    slot,
                    max(
                        _EPSILON_S, cost.forward_s if slot.direction == FORWARD else cost.backward_s
                    ),
                )
        busy = collections.Counter(self.host_of[rank] for rank in self.running)
        speeds = {
            rank: 1 / busy[self.host_of[rank]] if self.share_cores else 1.0 for rank in self.running
        }
        ends_s = [left_s / speeds[rank] for rank, (_, left_s) in self.running.items()]
        arrives_s = [
            time_s - self.now_s for time_s in self.arrives_s.values() if time_s > self.now_s
        ]
        if not ends_s and not arrives_s:
            return False
        passed_s = min([*ends_s, *arrives_s])
        self.now_s += passed_s
        for rank, (slot, left_s) in list(self.running.items()):
            self.running[rank] = slot, left_s - passed_s * speeds[rank]
            if self.running[rank][1] <= _EPSILON_S:
                del self.running[rank]
                self._send(rank, slot)
        return True

    def _is_ready(self, rank: int, slot: Slot) -> bool:
        """Returns whether a pass has its input from another stage.

        The passes of its own stage are in order anyway.
        """
        first = 0 if slot.direction == FORWARD else len(self.costs) - 1
        return (
            slot.stage == first
            or self.arrives_s.get((rank, slot.direction, slot.minibatch), math.inf) <= self.now_s
        )

    def _send(self, rank: int, slot: Slot) -> None:
        stage = slot.stage + (1 if slot.direction == FORWARD else -1)
        if not 0 <= stage < len(self.costs):
            return
        to = self.pipeline_of[rank][stage]
        hosts = self.host_of[rank], self.host_of[to]
        link = self.network.inside if hosts[0] == hosts[1] else self.network.across
        begins_s = max(self.now_s, self.link_free_s.get(hosts, 0.0))
        self.link_free_s[hosts] = sent_s = (
            begins_s + self.costs[min(stage, slot.stage)].sent_bytes / link.bytes_per_s
        )
        self.arrives_s[to, slot.direction, slot.minibatch] = sent_s + link.latency_s

"""The alpha-beta-gamma cost model of collective schedules.

The model predicts a time from latency (alpha), bandwidth (beta) and the speed of adding (gamma).
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence

import numpy as np

from tfdist.errors import InvalidArgumentError
from tfdist.plans.plan import Plan


@dataclasses.dataclass(frozen=True)
class Link:
    """The latency and bandwidth of one level of the network: inside a host, or across hosts."""

    latency_s: float  # of a round of empty messages
    bytes_per_s: float  # each way, in full duplex: per rank inside a host, per host across hosts


@dataclasses.dataclass(frozen=True)
class Network:
    """The constants of the cost model."""

    inside: Link  # between ranks of one host
    across: Link  # between hosts
    add_bytes_per_s: float  # how fast a rank adds received data
    chunk_bytes: int = 2**20  # added at once; all chunks but the last overlap with receiving

    def to_dict(self) -> dict[str, object]:
        """Converts to plain values, for JSON."""
        return dataclasses.asdict(self)

    @classmethod
    def from_dict(cls, values: dict[str, dict[str, float]]) -> Network:
        """Inverts `to_dict`; raises `InvalidArgumentError` for a missing, unknown or bad value."""
        try:
            links = {name: Link(**values[name]) for name in ("inside", "across")}
            network = cls(**{**values, **links})  # type: ignore[arg-type]
            rates = (
                network.inside.bytes_per_s,
                network.across.bytes_per_s,
                network.add_bytes_per_s,
                network.chunk_bytes,
            )
            latencies = (network.inside.latency_s, network.across.latency_s)
            if (
                not all(map(math.isfinite, rates + latencies))
                or min(rates) <= 0
                or min(latencies) < 0
            ):
                raise InvalidArgumentError(
                    "rates must be positive and latencies not negative, and both finite"
                )
        except (KeyError, OverflowError, TypeError, ValueError) as error:
            wanted = (
                "inside and across (latency_s, bytes_per_s each), add_bytes_per_s and optionally "
                "chunk_bytes"
            )
            raise InvalidArgumentError(
                f"A network needs {wanted}: {error}.", network=values
            ) from error
        return network


@dataclasses.dataclass(frozen=True)
class Profile:
    """The load of the busiest rank or host in each round, as fractions of the array's length."""

    inside: np.ndarray  # sent or received by one rank inside its host
    across: np.ndarray  # sent or received by one host
    added: np.ndarray  # added by one rank

    def time_s(self, size_bytes: float, network: Network) -> float:
        """Returns the predicted time of the plan for an array of some size.

        ```
        a round:  latency + max(n_in / beta_in, n_out / beta_out, n_add / gamma)
                  + min(n_add, chunk) / gamma
        a plan:   the sum over its rounds
        ```

        n_in, n_out and n_add are the bytes of `inside`, `across` and `added`. beta_in and beta_out
        are the bandwidths inside and across hosts, and gamma is `add_bytes_per_s`.

        Reference:
            Thakur, Rabenseifner and Gropp 2005, section 3. Here the links inside and between hosts
            each have their own latency and bandwidth, and the ranks of a host share its link to
            other hosts. Adding overlaps with receiving, except for the last chunk.
        """
        latency_s = np.where(
            self.across > 0,
            network.across.latency_s,
            np.where(self.inside > 0, network.inside.latency_s, 0),
        )
        inside_s = self.inside * size_bytes / network.inside.bytes_per_s
        across_s = self.across * size_bytes / network.across.bytes_per_s
        added_s = self.added * size_bytes / network.add_bytes_per_s
        chunk_s = network.chunk_bytes / network.add_bytes_per_s
        slowest_s = np.maximum.reduce([inside_s, across_s, added_s])
        rounds_s = latency_s + slowest_s + np.minimum(added_s, chunk_s)
        return float(rounds_s.sum())


def profile(plan: Plan, hosts: Sequence[Sequence[int]]) -> Profile:
    """Returns the load of the busiest rank or host in each round of a plan.

    The plan's array needs at least as many elements as there are ranks. Otherwise some transfers
    are empty, and the rounds look shorter than they are.

    Example:
        >>> from tfdist.plans.ring import ring
        >>> profile(ring(4, 4), [[0, 1], [2, 3]]).across.tolist()
        [0.25, 0.25, 0.25, 0.25, 0.25, 0.25]
    """
    host_of = np.empty(plan.size, np.int64)
    for number, ranks in enumerate(hosts):
        host_of[list(ranks)] = number
    loads = [_busiest(transfers, host_of, plan.size, len(hosts)) for transfers in plan]
    return Profile(*np.array(loads, np.float64).reshape(-1, 3).T / max(1, plan.length))


def _busiest(
    transfers: np.ndarray, host_of: np.ndarray, size: int, num_hosts: int
) -> tuple[float, float, float]:
    lengths = transfers["stop"] - transfers["start"]
    source = transfers["source"]
    destination = transfers["destination"]
    leaves = host_of[source] != host_of[destination]
    inside = lengths * ~leaves
    across = lengths * leaves
    added = lengths * transfers["add"]
    return (
        max(_max_total(source, inside, size), _max_total(destination, inside, size)),
        max(
            _max_total(host_of[source], across, num_hosts),
            _max_total(host_of[destination], across, num_hosts),
        ),
        _max_total(destination, added, size),
    )


def _max_total(index: np.ndarray, amount: np.ndarray, count: int) -> float:
    return float(np.bincount(index, amount, count).max())

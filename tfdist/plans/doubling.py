"""Recursive doubling: the latency-optimal all-reduce, for a few numbers."""

from typing import NamedTuple

from tfdist.plans.cost import Network


class Turn(NamedTuple):
    """One round of one rank."""

    destination: int | None  # the rank to send the partial sum to
    source: int | None  # the rank to receive from
    adds: bool = True  # whether the received value is added to the partial sum, or replaces it


def doubling(rank: int, size: int) -> list[Turn]:
    """Returns the rounds of one rank; each doubles the number of ranks that its partial sum covers.

    ```
    6 ranks     4 > 0  5 > 1     ranks above the greatest power of two send to one below it
                0 = 1  2 = 3     each pair exchanges partial sums
                0 = 2  1 = 3
                0 > 4  1 > 5     and receive the result
    ```

    That is log2(size) rounds for a power of two, else at most log2(size) + 2.

    Reference:
        Thakur, Rabenseifner and Gropp 2005, section 4.1, recursive doubling.
    """
    power = 1 << (size.bit_length() - 1)
    if rank >= power:
        return [Turn(rank - power, None), Turn(None, rank - power, adds=False)]
    partners = [rank ^ (1 << bit) for bit in range(power.bit_length() - 1)]
    turns = [Turn(partner, partner) for partner in partners]
    above = rank + power
    return [Turn(None, above), *turns, Turn(above, None)] if above < size else turns


def doubling_s(size: int, ranks_per_host: int, network: Network) -> float:
    """Predicts the time of recursive doubling, assuming that neighbouring ranks share a host.

    Only latencies count, since the messages are tiny.

    Example:
        >>> from tfdist.plans.cost import Link
        >>> doubling_s(8, 2, Network(Link(1.0, 1.0), Link(10.0, 1.0), 1.0))
        21.0
    """
    distances = [size if turn.source is None else turn.source for turn in doubling(0, size)]
    return sum(
        network.inside.latency_s if distance < ranks_per_host else network.across.latency_s
        for distance in distances
    )

"""Client sampling for federated averaging, and the assignment of clients to ranks."""

from collections.abc import Mapping

import numpy as np

from tfdist.plans.assignment import assign_to_ranks


def sample_clients(num_clients: int, fraction: float, seed: int, round_number: int) -> list[int]:
    """Samples the clients of a round: at least one, and the same on every rank."""
    count = max(1, round(fraction * num_clients))
    drawn = np.random.default_rng([seed, round_number]).choice(num_clients, count, replace=False)
    return sorted(drawn.tolist())


def assign_clients(steps: Mapping[int, int], size: int) -> list[list[int]]:
    """Assigns clients to `size` ranks, balancing their numbers of steps.

    Example:
        >>> assign_clients({0: 2, 1: 5, 2: 3, 3: 1}, size=2)
        [[1, 3], [2, 0]]
    """
    clients = sorted(steps, key=lambda client: (-steps[client], client))
    owners = assign_to_ranks([steps[client] for client in clients], size)
    return [
        [client for client, owner in zip(clients, owners, strict=True) if owner == rank]
        for rank in range(size)
    ]

"""Federated averaging."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from tfdist.arguments import check_number
from tfdist.compatibility import Feature, Features
from tfdist.errors import InvalidArgumentError
from tfdist.sync.base import check_outer_optimizer, Deferred, Sync

if TYPE_CHECKING:
    import tensorflow as tf

    from tfdist._compat.keras_version import keras


def _check_clients(clients: Sequence[tf.data.Dataset] | None) -> Sequence[tf.data.Dataset] | None:
    if clients is None:
        return None
    datasets = clients if isinstance(clients, list | tuple) else [clients]
    if not datasets or not all(hasattr(dataset, "element_spec") for dataset in datasets):
        kinds = sorted({type(dataset).__name__ for dataset in datasets})
        raise InvalidArgumentError(
            "`clients` must be a list of batched datasets, one for each client.", clients=kinds
        )
    return list(clients)


class FederatedAveraging(Sync):
    """Federated averaging of clients that train on private data.

    Each epoch of `fit` is a round, after which all clients continue from the weighted mean.

    ```
    w = weights that all have
    each epoch:   S = a random fraction C of the clients
    client k:     w_k = w;  E times through its n_k samples, with the gradient g + mu (w_k - w)
    all:          D = sum over S of (n_k / n) (w - w_k)             n: the samples of S
                  w = w - D, or the outer optimizer's step with the gradient D
    ```

    By default, each rank is a client and passes its own data to `fit`. With `clients`, the clients
    are simulated and `fit` takes no data; they are assigned to ranks so as to balance the ranks'
    steps. The batch size is that of a client. The optimizer state is reset for each client,
    including the step count that a schedule reads: to change the learning rate between rounds, use
    `LearningRateScheduler`. Batch normalization statistics are averaged like weights. A client that
    has not finished when the epoch ends is left out. `use_ema` averages w with one update for each
    round, so choose `ema_momentum` by the number of rounds. In an elastic job, the other ranks
    retrain the simulated clients of a lost rank; a rank that is itself a client drops out.

    Args:
        local_epochs: E, 1 or more. Defaults to 1.
        fraction: C, in (0, 1]; at least one client takes part. Defaults to 1.
        proximal: mu, 0 or more: holds clients near the common weights. Defaults to 0.
        outer_optimizer: A function that returns a new Keras optimizer. An optimizer itself works
            too, but creating it before the strategy rules out NCCL. Defaults to `None`: the plain
            mean.
        clients: A function that returns a batched `tf.data.Dataset` for each simulated client, the
            same list on all ranks. The list itself works too, but also rules out NCCL. Defaults to
            `None`.
        seed: The seed of the client sampling. Defaults to 0.

    Raises:
        ValueError: If a number is outside its range, the optimizer has been used, or there is no
            client.

    Example:
        >>> def clients():
        ...     dataset = tf.data.Dataset.from_tensor_slices((x, y))
        ...     return [dataset.shard(4, k).batch(8) for k in range(4)]
        >>> sync = tfdist.sync.FederatedAveraging(fraction=0.5, clients=clients)
        >>> strategy = tfdist.HierarchicalStrategy(sync=sync)        # then model.fit(epochs=100)

    References:
        McMahan et al. 2016, arXiv 1602.05629, algorithm 1. `proximal`: Li et al. 2018, arXiv
        1812.06127. `outer_optimizer`: Reddi et al. 2020, arXiv 2003.00295.
    """

    outer_optimizer: Deferred[keras.optimizers.Optimizer | None] = Deferred(check_outer_optimizer)
    clients = Deferred(_check_clients)

    def __init__(
        self,
        local_epochs: int = 1,
        fraction: float = 1.0,
        proximal: float = 0.0,
        outer_optimizer: keras.optimizers.Optimizer
        | Callable[[], keras.optimizers.Optimizer]
        | None = None,
        clients: Sequence[tf.data.Dataset] | Callable[[], Sequence[tf.data.Dataset]] | None = None,
        seed: int = 0,
    ) -> None:
        check_number(
            "local_epochs",
            local_epochs,
            lambda n: n >= 1 and n == int(n),
            "a number of epochs, 1 or more",
        )
        check_number("fraction", fraction, lambda c: 0 < c <= 1, "a number in (0, 1]")
        check_number("proximal", proximal, lambda mu: mu >= 0, "a number, 0 or more")
        self.local_epochs = local_epochs
        self.fraction = fraction
        self.proximal = proximal
        self.outer_optimizer = outer_optimizer
        self.clients = clients
        self.seed = seed

    def get_config(self) -> dict[str, object]:
        clients = vars(self)["clients"]
        if callable(clients):  # it must not be called before the ranks share their seeds
            return {**super().get_config(), "clients": "not created yet"}
        return {**super().get_config(), "clients": None if clients is None else len(clients)}

    @property
    def features(self) -> Features:
        return {
            **super().features,
            Feature.FEDERATED: True,
            Feature.RANK_CLIENTS: vars(self)["clients"] is None,
            Feature.CUSTOM_SYNC: None,
        }

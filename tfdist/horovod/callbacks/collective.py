"""The callbacks that broadcast variables and average logs."""

from collections.abc import Iterable

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import optimizer_variables, optimizers_of, untracked_variables, unwrap
from tfdist.horovod.callbacks.base import HorovodCallback, Logs
from tfdist.horovod.collectives import broadcast_variables, reduce_together
from tfdist.horovod.local_variables import LocalVariables


class BroadcastGlobalVariablesCallback(HorovodCallback):
    """Gives all ranks the weights and the optimizer state of one rank.

    As in Horovod, it does so once, after the first batch, which has created all variables.

    Args:
        root_rank: The rank that has the values.
        device: Has no effect.
        local_variables: Variables that keep each rank's own values.
    """

    def __init__(
        self,
        root_rank: int,
        device: str = "",
        local_variables: tf.Variable | Iterable[tf.Variable] | None = None,
    ) -> None:
        super().__init__()
        self.root_rank = root_rank
        self.broadcast_done = False
        self._local = LocalVariables()
        if isinstance(unwrap(local_variables), tf.Variable):
            local_variables = [local_variables]
        for variable in local_variables or ():
            self.register_local_var(variable)

    def register_local_var(self, var: tf.Variable) -> None:
        """Lets a variable keep each rank's own value."""
        self._local.add(var)

    def on_batch_end(self, batch: int, logs: Logs = None) -> None:
        if batch == 0 or not self.broadcast_done:
            self._check_optimizer()
        if self.broadcast_done:
            return
        variables = list(map(unwrap, self.model.weights))
        variables += [one for one in untracked_variables(self.model) if one.dtype != tf.string]
        for optimizer in optimizers_of(self.model):
            variables += optimizer_variables(optimizer)
        shared = {id(variable): variable for variable in variables if variable not in self._local}
        broadcast_variables(shared.values(), self.root_rank)
        self.broadcast_done = True


class MetricAverageCallback(HorovodCallback):
    """Replaces the logs of each epoch by their average over the ranks.

    Put it before the callbacks that read the logs. All ranks must log the same names.

    Args:
        device: Has no effect.
    """

    def __init__(self, device: str = "") -> None:
        super().__init__()

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        self._check_optimizer()
        if logs is None:
            return
        names = sorted(logs)
        values = [np.asarray(logs[name], np.float64) for name in names]
        averages = reduce_together(values, name=f"the logs {', '.join(names)}")
        for name, average in zip(names, averages, strict=True):
            logs[name] = average.numpy() if average.shape.rank else float(average)

"""Keeps a process from using both a strategy and `tfdist.horovod`."""

import tensorflow as tf

from tfdist.errors import UsageError


class ApiInUse:
    """Records whether this process uses a strategy or `tfdist.horovod`.

    Attributes:
        is_horovod: Whether the process is between `hvd.init` and `hvd.shutdown`.
        connected: The name of the call that has permanently connected the process with other ranks;
            empty if no call has.
    """

    def __init__(self) -> None:
        self.is_horovod = False
        self.connected = ""

    def check_strategy(self) -> None:
        """Refuses to create a strategy in a Horovod script."""
        if self.is_horovod or self.connected == "hvd.init":
            raise _mixed(earlier="hvd.init")

    def check_horovod(self) -> None:
        """Refuses Horovod's API beside a strategy."""
        if self.connected == "tfdist.distribute":
            raise _mixed(earlier=self.connected)
        if tf.distribute.has_strategy():
            raise _mixed(strategy=type(tf.distribute.get_strategy()).__name__)


def _mixed(**received: str) -> UsageError:
    return UsageError(
        "Use either tfdist.horovod or a strategy such as `tfdist.distribute()`, not both: a "
        "Horovod script describes one rank, and a strategy's script the global batch.",
        **received,
    )


api_in_use = ApiInUse()  # process-wide, as the connections to other ranks are

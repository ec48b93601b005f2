"""Quorum: which side of a network partition continues."""

import socket
import time
from collections.abc import Collection

from tfdist.comm.backends.tcp.ports import split_address

_ATTEMPTS = 3
_PAUSE_S = 0.02
_TIMEOUT_S = 1.0


class EvictedError(RuntimeError):
    """The other ranks continue without this one, which must not train on alone."""


def check_quorum(reachable: Collection[int], lost: Collection[int]) -> None:
    """Raises `EvictedError` unless `reachable` is the larger side; the lowest rank wins ties.

    The `lost` ranks are those that are unreachable but not known to have exited.
    """
    if (len(reachable), -min(reachable)) < (len(lost), -min(lost, default=0)):
        names = [", ".join(map(str, sorted(ranks))) for ranks in (reachable, lost)]
        raise EvictedError(
            f"The network is partitioned, and this side has no quorum: rank {names[0]} cannot "
            f"reach rank {names[1]}."
        )


def has_ended(address: str) -> bool:
    """Returns whether the process that listened at an address has exited.

    Only a refused connection proves that the process has exited.

    A broken connection does not: after a network partition, living ranks reset each other's
    connections too.
    """
    for _ in range(_ATTEMPTS):
        try:
            socket.create_connection(split_address(address), _TIMEOUT_S).close()
        except ConnectionRefusedError:
            return True
        except ConnectionResetError:
            pass  # the listener closed during the handshake, so the next attempt is refused
        except OSError:
            return False
        time.sleep(_PAUSE_S)  # an exiting process closes its connections before its listener
    return False

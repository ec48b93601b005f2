"""Which part of a job goes on when its network is cut."""

import socket
import time
from collections.abc import Collection

from tfdist.comm.backends.tcp.ports import split_address

_CALLS, _PAUSE_S, _PATIENCE_S = 3, 0.02, 1.0


class LeftOutError(RuntimeError):
    """The other ranks go on without this one; it must not train on by itself."""


def check_reach(found: Collection[int], lost: Collection[int]) -> None:
    """Lets the larger part go on, or, of equal ones, that with the lowest rank.

    Args:
        found: The ranks that reach each other.
        lost: Those that they cannot reach, though nothing says that these have ended.

    Raises:
        LeftOutError: If the others are the part that goes on.
    """
    if (len(found), -min(found)) < (len(lost), -min(lost, default=0)):
        names = [", ".join(map(str, sorted(ranks))) for ranks in (found, lost)]
        raise LeftOutError(
            f"The larger part of a job goes on; this is the other. Received: rank {names[0]}, which cannot reach rank {names[1]}."
        )


def has_ended(address: str) -> bool:
    """Whether the process that listened at an address has ended, for which its host must answer.

    That a connection is broken does not say so: after a network was cut, those that live reset each other's as well.
    """
    for _ in range(_CALLS):
        try:
            socket.create_connection(split_address(address), _PATIENCE_S).close()
        except ConnectionRefusedError:
            return True
        except ConnectionResetError:
            pass  # the listener closed during the handshake, so the next attempt is refused
        except OSError:
            return False
        time.sleep(_PAUSE_S)  # who ends closes its connections before it listens no more
    return False

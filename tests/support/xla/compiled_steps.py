"""A strategy whose ranks appear to be on two hosts."""

import os
import socket
from unittest import mock

import tfdist


def on_two_hosts(**options):
    """A strategy whose ranks take each other for different hosts."""
    with mock.patch.object(socket, "gethostname", return_value=f"host-{os.getpid()}"):
        strategy = tfdist.HierarchicalStrategy(**options)
    assert strategy.topology.num_hosts == 2
    return strategy

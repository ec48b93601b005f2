"""The network that `tfdist plan` predicts for: that of a file, that of the job it runs in, or an assumed one."""

import dataclasses
import json
import pathlib
from typing import NamedTuple

from tfdist.cluster.topology import Topology
from tfdist.comm.backends.communicator import create_communicator
from tfdist.comm.backends.p2p.measure import measure_network
from tfdist.plans.cost import Link, Network

_LATENCY_S, _GBIT_PER_S = 5e-5, 10.0
_INSIDE, _ADD_BYTES_PER_S = Link(1e-5, 5e9), 5e9


class Found(NamedTuple):
    """The constants, what about them was not measured, and this process's rank."""

    network: Network
    remark: str
    rank: int


def read_network(path: pathlib.Path, gbit_per_s: float | None = None) -> Found:
    """The constants that `write_network` has written, with another rate between hosts if one is given."""
    if not path.exists():
        raise ValueError(f"There is no such file; --save-network writes one. Received: --network {path}.")
    try:
        values = json.loads(path.read_text())
    except ValueError as error:
        raise ValueError(
            f"--network takes a file that --save-network has written, which is JSON. Received: {path} ({error})."
        ) from error
    remark = values.pop("remark", "") if isinstance(values, dict) else ""
    network = Network.from_dict(values)
    if gbit_per_s is None:
        return Found(network, remark, 0)
    across = dataclasses.replace(network.across, bytes_per_s=gbit_per_s * 1e9 / 8)
    return Found(dataclasses.replace(network, across=across), "", 0)


def write_network(found: Found, path: pathlib.Path) -> None:
    """Writes constants to a file, and what about them was not measured."""
    remark = {"remark": found.remark} if found.remark else {}
    path.write_text(json.dumps(found.network.to_dict() | remark, indent=1) + "\n")


def find_network(gbit_per_s: float | None) -> Found:
    """Measures between the ranks of this job; a link that it does not have is assumed, with this rate or the usual one."""
    communicator = create_communicator()
    hosts, rank = communicator.control.all_gather_host_names(), communicator.control.rank
    across = Link(_LATENCY_S, (gbit_per_s or _GBIT_PER_S) * 1e9 / 8)
    if len(hosts) == 1:
        return Found(Network(_INSIDE, across, _ADD_BYTES_PER_S), _remark("No network was measured", gbit_per_s), rank)
    measured = measure_network(communicator, Topology(hosts, (1,) * len(hosts)))
    if len(set(hosts)) > 1:
        return Found(measured, "", rank)
    return Found(dataclasses.replace(measured, across=across), _remark("No network between hosts was measured", gbit_per_s), rank)


def _remark(what: str, gbit_per_s: float | None) -> str:
    assumed = f"{what}: {gbit_per_s or _GBIT_PER_S:g} Gbit/s between hosts is assumed."
    given = "" if gbit_per_s else " Give yours by --gbit-per-s, or measure it: tfdist run -H a,b tfdist plan ..."
    return assumed + given

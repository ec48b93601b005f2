"""The network constants for `tfdist plan`: read from a file, measured in the job, or assumed."""

import dataclasses
import json
import pathlib
import sys
from typing import NamedTuple

from tfdist.cli.text import read_text
from tfdist.cluster.topology import Topology
from tfdist.comm.backends.communicator import create_communicator
from tfdist.comm.backends.p2p.measure import measure_network
from tfdist.errors import InvalidArgumentError
from tfdist.limits import excerpt, parse_json
from tfdist.plans.cost import Link, Network

MAX_BYTES = 2**16
_LATENCY_S = 5e-5
_GBIT_PER_S = 10.0
_INSIDE = Link(1e-5, 5e9)
_ADD_BYTES_PER_S = 5e9


class NetworkEstimate(NamedTuple):
    """The network constants, a remark on what was assumed, and this process's rank."""

    network: Network
    remark: str
    rank: int
    exchange_s: float | None = None  # see `Job`; only `--advise` in a job measures it


def read_network(path: pathlib.Path, gbit_per_s: float | None = None) -> NetworkEstimate:
    """Reads a file of `write_network`; `gbit_per_s` overrides its bandwidth between hosts."""
    if not path.exists():
        raise InvalidArgumentError(
            "There is no such file; --save-network writes one.", network=str(path)
        )
    try:
        values = parse_json(read_text(path, MAX_BYTES), str(path), MAX_BYTES)
    except InvalidArgumentError as error:
        raise InvalidArgumentError(
            f"--network takes a JSON file from --save-network. {error.description}",
            network=str(path),
        ) from error
    if not isinstance(values, dict):
        raise InvalidArgumentError(
            f"{path}: A network needs a JSON object, as --save-network writes it.",
            network=values,
        )

    remark = values.pop("remark", None) or ""
    exchange_s = values.pop("exchange_s", None)
    if not isinstance(remark, str):
        raise InvalidArgumentError(f"{path}: remark must be text.", remark=excerpt(repr(remark)))
    if exchange_s is not None and not (
        type(exchange_s) in (int, float) and 0 <= exchange_s <= sys.float_info.max
    ):
        raise InvalidArgumentError(
            f"{path}: exchange_s must be a finite number of seconds, 0 or more.",
            exchange_s=exchange_s,
        )
    try:
        network = Network.from_dict(values)
    except InvalidArgumentError as error:
        raise InvalidArgumentError(f"{path}: {error}") from error
    if gbit_per_s is None:
        return NetworkEstimate(network, remark, 0, exchange_s)
    return NetworkEstimate(_with_bandwidth(network, gbit_per_s), "", 0, exchange_s)


def write_network(estimate: NetworkEstimate, path: pathlib.Path) -> None:
    """Writes the constants and their remark as JSON."""
    values = estimate.network.to_dict()
    if estimate.remark:
        values["remark"] = estimate.remark
    if estimate.exchange_s is not None:
        values["exchange_s"] = estimate.exchange_s
    path.write_text(json.dumps(values, indent=1) + "\n")


def find_network(gbit_per_s: float | None) -> NetworkEstimate:
    """Measures the network between this job's ranks.

    `gbit_per_s` overrides the bandwidth between hosts. On a single host it defaults to 10.

    This is a collective: every rank must call it.
    """
    communicator = create_communicator()
    hosts = communicator.control.all_gather_host_names()
    rank = communicator.control.rank
    across = Link(_LATENCY_S, (gbit_per_s or _GBIT_PER_S) * 1e9 / 8)
    if len(hosts) == 1:
        return NetworkEstimate(
            Network(_INSIDE, across, _ADD_BYTES_PER_S),
            _remark("No network was measured", gbit_per_s),
            rank,
        )
    measured = measure_network(communicator, Topology(hosts, (1,) * len(hosts)))
    if len(set(hosts)) > 1:
        if gbit_per_s is not None:
            measured = _with_bandwidth(measured, gbit_per_s)
        return NetworkEstimate(measured, "", rank)
    remark = _remark("No network between hosts was measured", gbit_per_s)
    return NetworkEstimate(dataclasses.replace(measured, across=across), remark, rank)


def _with_bandwidth(network: Network, gbit_per_s: float) -> Network:
    """Returns the network with another bandwidth between hosts, at the same latency."""
    across = dataclasses.replace(network.across, bytes_per_s=gbit_per_s * 1e9 / 8)
    return dataclasses.replace(network, across=across)


def _remark(what: str, gbit_per_s: float | None) -> str:
    assumed = f"{what}: {gbit_per_s or _GBIT_PER_S:g} Gbit/s between hosts is assumed."
    if gbit_per_s:
        return assumed
    return (
        assumed + " Set yours with --gbit-per-s, or measure it: tfdist run -H a,b tfdist plan ..."
    )

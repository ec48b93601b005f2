"""Serves the report's latest values to Prometheus."""

from __future__ import annotations

import errno
import re
import socket
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from tfdist.errors import InvalidArgumentError, MissingPackageError

if TYPE_CHECKING:
    from prometheus_client import Metric


class Endpoint:
    """Serves the latest values to Prometheus, at http://HOST:PORT/metrics."""

    def __init__(self, host: str, port: int) -> None:
        try:
            import prometheus_client
        except ImportError as error:
            raise MissingPackageError(
                "`port` needs the Prometheus client: pip install 'tfdist[prometheus]'."
            ) from error
        if port in _open:
            _open[port].close()
        self._port = port
        self._values: dict[tuple[str, str], float] = {}  # by name and rank
        registry = prometheus_client.CollectorRegistry()
        registry.register(self)
        try:
            self._server, self._thread = prometheus_client.start_http_server(port, host, registry)
        except OSError as error:
            if not (isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL):
                raise
            raise InvalidArgumentError(
                '`host` must be an address of the machine of rank 0, or "0.0.0.0" for all.',
                host=host,
            ) from error
        _open[port] = self

    def write(self, numbers: Mapping[str, float], rank: str = "") -> None:
        """Sets the gauges of one rank, or of the whole job."""
        self._values.update({(name, rank): number for name, number in numbers.items()})

    def collect(self) -> Iterable[Metric]:
        """Returns the gauges; the server's thread calls it for each request."""
        from prometheus_client import Metric

        metrics: dict[str, Metric] = {}
        for (name, rank), number in sorted(self._values.copy().items()):
            metric = name_metric(name, of_rank=bool(rank))
            if metric not in metrics:
                metrics[metric] = Metric(metric, name, "gauge")
            metrics[metric].add_sample(metric, label_series(name, rank), number)
        return metrics.values()

    def close(self) -> None:
        """Stops the server."""
        _open.pop(self._port, None)
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


# The open endpoints by port, process-wide since an interrupted loop may leave its server running.
_open: dict[int, Endpoint] = {}


def name_metric(name: str, *, of_rank: bool = False) -> str:
    """Returns the Prometheus name of a value, with its unit spelled out.

    Example:
        >>> name_metric("step_s", of_rank=True), name_metric("rows_per_s"), name_metric("val_top-5")
        ('tfdist_rank_step_seconds', 'tfdist_rows_per_second', 'tfdist_val_top_5')
    """
    unit = "second" if "per_s" in name else "seconds"
    prefix = "tfdist_rank_" if of_rank else "tfdist_"
    with_unit = re.sub(r"(?<=_)s$", unit, name)
    return re.sub(r"\W", "_", prefix + with_unit, flags=re.ASCII)


def label_series(name: str, rank: str = "") -> dict[str, str]:
    """Returns the labels of a value, which keep apart the names that `name_metric` makes equal.

    They depend on no other value, so a series stays the same when metrics are added or reordered.

    Example:
        >>> label_series("top_1"), label_series("top-1"), label_series("step_s", "2")
        ({}, {'name': 'top-1'}, {'rank': '2'})
    """
    labels = {"rank": rank} if rank else {}
    if re.search(r"\W|_seconds?$", name, re.ASCII):
        labels["name"] = name
    return labels

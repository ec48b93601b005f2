"""The outputs of a training report: TensorBoard, Prometheus, a PNG file and an HTML page."""

from __future__ import annotations

import base64
import errno
import html
import math
import pathlib
import re
import socket
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

import tensorflow as tf

from tfdist.errors import InvalidArgumentError, MissingPackageError

if TYPE_CHECKING:
    from prometheus_client import Metric

_PAGE = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<title>{title}</title>
<style>
body {{ font-family: sans-serif; margin: 2em; }}
td, th {{ padding: 0.2em 0.8em; text-align: right; }}
tr:nth-child(even) {{ background: #f0f0f0; }}
</style>
<h1>{title}</h1>
<p>{remark}</p>
<img alt="a plot of each column of the table" src="data:image/png;base64,{image}">
<table>
<tr>{heads}</tr>
{rows}
</table>
</html>
"""
_COLUMNS = 3
_TIMES = ("compute_s", "input_s", "wait_s", "wire_s")


def write_scalars(
    writer: tf.summary.SummaryWriter, step: int, numbers: Mapping[str, float]
) -> None:
    """Writes TensorBoard scalars without the `tensorboard` package."""
    plugin = tf.compat.v1.SummaryMetadata.PluginData(plugin_name="scalars")
    metadata = tf.compat.v1.SummaryMetadata(plugin_data=plugin)
    with writer.as_default():
        for name, number in numbers.items():
            tf.summary.write(name, tf.constant(number, tf.float32), step, metadata)
    writer.flush()


def panels_of(names: Sequence[str]) -> list[tuple[str, list[str]]]:
    """Groups series into plots: each metric with its validation metric, and the step times.

    Example:
        >>> for panel in panels_of(["loss", "batch_size", "wait_s", "val_loss", "compute_s"]):
        ...     print(panel)
        ('loss', ['loss', 'val_loss'])
        ('batch_size', ['batch_size'])
        ('step time (s)', ['wait_s', 'compute_s'])
    """
    panels: dict[str, list[str]] = {}
    for name in names:
        title = "step time (s)" if name in _TIMES else name.removeprefix("val_")
        panels.setdefault(title, []).append(name)
    return list(panels.items())


def draw(
    path: pathlib.Path, title: str, epochs: Sequence[int], columns: Mapping[str, Sequence[float]]
) -> None:
    """Plots each column over the epochs, in one PNG file."""
    from matplotlib.figure import Figure

    panels = panels_of(list(columns))
    rows = math.ceil(len(panels) / _COLUMNS)
    figure = Figure(figsize=(4 * _COLUMNS, 2.6 * rows), layout="constrained")
    figure.suptitle(_literal(title))
    for index, (panel, names) in enumerate(panels):
        axes = figure.add_subplot(rows, _COLUMNS, index + 1)
        for name in names:
            axes.plot(
                epochs,
                columns[name],
                label=_literal(name),
                marker="." if len(epochs) < 20 else None,
            )
        axes.set(title=_literal(panel), xlabel="epoch")
        if len(names) > 1:
            axes.legend()
    figure.savefig(path, dpi=110)


def _literal(text: str) -> str:
    """Escapes dollar signs, between which Matplotlib would parse a formula."""
    return text.replace("$", r"\$")


def write_page(
    path: pathlib.Path,
    title: str,
    epochs: Sequence[int],
    columns: Mapping[str, Sequence[float]],
    remark: str,
) -> None:
    """Writes an HTML file with a remark, a plot and a table of the values.

    `draw` must have written the plot to the PNG file of the same name.
    """
    heads = "".join(f"<th>{html.escape(name)}</th>" for name in ["epoch", *columns])
    rows = []
    for index, epoch in enumerate(epochs):
        cells = "".join(f"<td>{values[index]:.6g}</td>" for values in columns.values())
        rows.append(f"<tr><td>{epoch}</td>{cells}</tr>")

    image = base64.b64encode(path.with_suffix(".png").read_bytes()).decode()
    texts = {"title": html.escape(title), "remark": html.escape(remark)}
    path.write_text(
        _PAGE.format(**texts, image=image, heads=heads, rows="\n".join(rows)), encoding="utf-8"
    )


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


# The open endpoints by port, process-wide since an interrupted `fit` leaves its server running.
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

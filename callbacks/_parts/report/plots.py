"""Plots the report's values in a PNG file."""

import math
import pathlib
from collections.abc import Mapping, Sequence

from tfdist.callbacks._parts.report.accounting import StepTimes

_COLUMNS = 3
_TIMES = StepTimes._fields[1:]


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


def draw(path: pathlib.Path, title: str, values: Sequence[Mapping[str, float]]) -> None:
    """Plots each column over the epochs, in one PNG file."""
    from matplotlib.figure import Figure

    epochs = [row["epoch"] for row in values]
    columns = dict.fromkeys(name for row in values for name in row if name != "epoch")
    panels = panels_of(list(columns))
    rows = math.ceil(len(panels) / _COLUMNS)
    figure = Figure(figsize=(4 * _COLUMNS, 2.6 * rows), layout="constrained")
    figure.suptitle(_literal(title))
    for index, (panel, names) in enumerate(panels):
        axes = figure.add_subplot(rows, _COLUMNS, index + 1)
        for name in names:
            axes.plot(
                epochs,
                [row.get(name, math.nan) for row in values],
                label=_literal(name),
                marker="." if len(epochs) < 20 else None,
            )
        axes.set(title=_literal(panel), xlabel="epoch")
        axes.locator_params(axis="x", integer=True)
        if len(names) > 1:
            axes.legend(fontsize="small", ncols=1 + len(names) // 5)
    figure.savefig(path, dpi=110)


def _literal(text: str) -> str:
    """Escapes dollar signs, between which Matplotlib would parse a formula."""
    return text.replace("$", r"\$")

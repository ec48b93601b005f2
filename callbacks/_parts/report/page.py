"""Renders the report as one HTML page, which needs no script and no other file."""

from __future__ import annotations

import base64
import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from html import escape

from tfdist.callbacks._parts.report import accounting
from tfdist.callbacks._parts.report.accounting import EpochTime, Part, Seconds, StepTimes
from tfdist.callbacks._parts.report.headline import Headline, label
from tfdist.callbacks._parts.report.history import History

_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; color: #1c2330; background: #fff;
       max-width: 62rem; margin: 2rem auto; padding: 0 1rem; overflow-wrap: anywhere; }
h1 { font-size: 1.5rem; line-height: 1.25; margin: 0.2rem 0 0.5rem; }
h2 { font-size: 1.1rem; margin: 2.2rem 0 0.5rem; }
img { max-width: 100%; }
.note { color: #566070; margin: 0.3rem 0; }
.totals { display: flex; flex-wrap: wrap; gap: 0.5rem 2.5rem; margin: 1.2rem 0; }
.totals b { display: block; font-size: 1.3rem; }
.run { display: flex; height: 2.6rem; margin-bottom: 0.8rem; }
.run div, .bar div { flex-basis: 0; }
.key { display: inline-block; width: 0.8em; height: 0.8em; margin-right: 0.5em; }
.epochs { display: flex; gap: 2px; height: 14rem; margin-top: 1.8rem;
          border-bottom: 1px solid #566070; }
.slot { flex: 1 1 0; display: flex; align-items: flex-end; position: relative; }
.bar { display: flex; flex-direction: column-reverse; width: 100%; }
.marked::before { content: ""; position: absolute; left: -2px; top: -1.4rem; bottom: 0;
                  border-left: 2px dashed #1c2330; }
.mark { position: absolute; left: 4px; top: -1.6rem; font-weight: 600; white-space: nowrap; }
.axis { display: flex; justify-content: space-between; color: #566070; }
.scroll { overflow: auto; max-height: 30rem; }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; }
td, th { padding: 0.2rem 0.7rem; text-align: right; white-space: nowrap;
         border-bottom: 1px solid #e3e6eb; }
th { position: sticky; top: 0; background: #f3f5f8; }
.part > :first-child { text-align: left; white-space: normal; }
"""
# In the order of the stacks. The first colors are Okabe and Ito's, for color-blind readers.
_COLORS = {
    accounting.COMPUTATION.kind: ["#0072b2"],
    accounting.INPUT.kind: ["#e69f00"],
    accounting.COMMUNICATION.kind: ["#009e73"],
    accounting.WAITING.kind: ["#d55e00"],
    accounting.VALIDATION.kind: ["#56b4e9"],
    accounting.SAVING: ["#f0e442", "#b5a800"],
    accounting.CALLBACK: ["#cc79a7", "#7b3294", "#e7b6d2", "#a23b72"],
    accounting.REGROUPING.kind: ["#1c2330"],
    accounting.BETWEEN_STEPS.kind: ["#8c6d46"],
    accounting.REPORT.kind: ["#d5d9e0"],
    accounting.STARTUP.kind: ["#8f98a6"],
}
_MAX_BARS = 60


def render(
    title: str, headline: Headline, history: History, ranks: Sequence[StepTimes], plots: bytes
) -> str:
    """Returns the page.

    Args:
        title: Says which run this is.
        headline: The largest cost and its remedy.
        history: The epochs so far.
        ranks: What each rank has measured in the last epoch.
        plots: A PNG image.
    """
    total = history.total()
    colors = _colors(total)
    image = base64.b64encode(plots).decode()
    sections = [
        '<!doctype html>\n<html lang="en">\n<meta charset="utf-8">',
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        f"<title>{escape(title)}</title>\n<style>{_STYLE}</style>",
        f'<p class="note">{escape(title)}</p>',
        f"<h1>{escape(headline.finding)}</h1>\n<p>{escape(headline.advice)}</p>",
        _totals(total, history.epochs),
        f'<div class="run" role="img" aria-label="The parts of the wall time, as listed below">'
        f"{_stack(total, colors)}</div>",
        _parts_table(total, colors),
        "<h2>Time of each epoch</h2>",
        _epoch_chart(history.epochs, colors),
        _ranks_table(ranks),
        "<h2>Metrics</h2>",
        f'<img alt="A plot of each column of the table below" src="data:image/png;base64,{image}">',
        "<h2>All values</h2>",
        '<p class="note">Times are seconds per step, without start-up. Epochs count from 0 here '
        "and in the plots, as in the logs of Keras's callbacks. <code>handed_bytes</code> is "
        "what a rank passes to the backend in a step.</p>",
        _values_table(history.rows),
        "</html>\n",
    ]
    return "\n".join(sections)


def duration(seconds: float) -> str:
    """Formats a time in a unit that suits it.

    Example:
        >>> [duration(seconds) for seconds in (0.0123, 12.34, 200, 9000)]
        ['12.3 ms', '12.3 s', '3.3 min', '2.5 h']
    """
    if seconds < 1:
        return f"{1000 * seconds:.1f} ms"
    if seconds < 120:
        return f"{seconds:.1f} s"
    return f"{seconds / 60:.1f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"


def _colors(total: Seconds) -> dict[Part, str]:
    colors: dict[Part, str] = {}
    for kind, palette in _COLORS.items():
        parts = [part for part in _largest_first(total) if part.kind == kind]
        colors.update(zip(parts, itertools.cycle(palette)))
    return colors


def _largest_first(seconds: Seconds) -> list[Part]:
    return sorted(seconds, key=seconds.__getitem__, reverse=True)


def _name(part: Part) -> str:
    text = label(part).removeprefix("the ")
    return escape(text[0].upper() + text[1:])


def _totals(total: Seconds, epochs: Sequence[EpochTime]) -> str:
    wall_s = sum(total.values())
    samples = sum(epoch.samples for epoch in epochs)
    figures = {"wall time": duration(wall_s), "epochs": f"{len(epochs):,}"}
    if not math.isnan(samples):
        rate = samples / wall_s
        figures["samples"] = f"{samples:,.0f}"
        figures["samples per second"] = f"{rate:,.0f}" if rate >= 100 else f"{rate:.3g}"
    cells = "".join(f"<div><b>{value}</b>{name}</div>" for name, value in figures.items())
    return f'<div class="totals">{cells}</div>'


def _stack(seconds: Seconds, colors: Mapping[Part, str]) -> str:
    wall_s = sum(seconds.values())
    return "".join(
        f'<div style="flex-grow: {1000 * seconds[part] / wall_s:.2f}; background: {color}" '
        f'title="{_name(part)}: {duration(seconds[part])}"></div>'
        for part, color in colors.items()
        if seconds.get(part)
    )


def _parts_table(total: Seconds, colors: Mapping[Part, str]) -> str:
    wall_s = sum(total.values())
    rows = [
        [
            f'<span class="key" style="background: {colors[part]}"></span>{_name(part)}',
            duration(total[part]),
            f"{total[part] / wall_s:.1%}",
        ]
        for part in _largest_first(total)
    ]
    return _table(["Part", "Time", "Share"], rows, '<tr class="part">')


def _epoch_chart(epochs: Sequence[EpochTime], colors: Mapping[Part, str]) -> str:
    """Draws a stacked bar for each epoch, or for the mean of several, and marks the events."""
    if not epochs:
        return ""
    size = math.ceil(len(epochs) / _MAX_BARS)
    groups = [epochs[start : start + size] for start in range(0, len(epochs), size)]
    means = [_mean([epoch.seconds for epoch in group]) for group in groups]
    tallest_s = max(sum(mean.values()) for mean in means)
    slots = []
    events: list[str] = []
    for group, mean in zip(groups, means, strict=True):
        news = [f"Epoch {epoch.epoch + 1}: {event}" for epoch in group for event in epoch.events]
        mark = ""
        if news:
            events.append("; ".join(news))
            mark = f'<span class="mark" title="{escape(events[-1])}">{len(events)}</span>'
        slots.append(
            f'<div class="{"slot marked" if news else "slot"}">{mark}'
            f'<div class="bar" style="height: {sum(mean.values()) / tallest_s:.1%}">'
            f"{_stack(mean, colors)}</div></div>"
        )
    grouping = f" Each bar is the mean of {size} epochs." if size > 1 else ""
    items = "".join(f"<li>{escape(event)}</li>" for event in events)
    return (
        f'<p class="note">The tallest bar is {duration(tallest_s)}.{grouping}</p>\n'
        f'<div class="epochs" role="img" aria-label="The parts of each epoch">{"".join(slots)}'
        f'</div>\n<div class="axis"><span>epoch {epochs[0].epoch + 1}</span>'
        f"<span>epoch {epochs[-1].epoch + 1}</span></div>\n<ol>{items}</ol>"
    )


def _mean(periods: Sequence[Seconds]) -> Seconds:
    return {part: spent_s / len(periods) for part, spent_s in accounting.add_up(periods).items()}


def _ranks_table(ranks: Sequence[StepTimes]) -> str:
    if len(ranks) < 2:
        return ""
    rows = [
        [str(rank), *(f"{1000 * spent_s:.1f}" for spent_s in times)]
        for rank, times in enumerate(ranks)
    ]
    heads = ["rank", *(name.removesuffix("_s") for name in StepTimes._fields)]
    return (
        '<h2>Ranks</h2>\n<p class="note">Milliseconds per step in the last epoch, as each rank '
        "measured them. A slow rank waits least; <i>wire</i> is communication.</p>\n"
        + _table(heads, rows, '<tr class="rank">')
    )


def _values_table(rows: Sequence[Mapping[str, float]]) -> str:
    names = list(dict.fromkeys(name for row in rows for name in row))
    cells = [[f"{row.get(name, math.nan):.6g}" for name in names] for row in rows]
    return _table(names, cells, "<tr>")


def _table(heads: Sequence[str], rows: Iterable[Sequence[str]], row_tag: str) -> str:
    """Returns a table; the heads are text, and the cells are HTML."""
    lines = ["".join(f"<th>{escape(head)}</th>" for head in heads)]
    lines += ["".join(f"<td>{cell}</td>" for cell in row) for row in rows]
    body = "\n".join(f"{row_tag}{line}</tr>" for line in lines)
    return f'<div class="scroll" tabindex="0"><table>\n{body}\n</table></div>'

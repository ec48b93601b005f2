"""The tables of input_work.json, python_input.json and input_accuracy.json."""

from statistics import mean, median, stdev
from typing import Any

from tools.figures.tables import Rows, with_range


def input_work(results: dict[str, Any]) -> Rows:
    figures = ["Bytes", "Memory"]
    yield [
        "Pipeline",
        "One process, CPU s",
        "Default: CPU",
        *figures,
        "`shard_input`: CPU",
        *figures,
    ]
    for name, sides in results["cases"].items():
        if "plain" in sides:
            plain = sides["plain"]
            cpu_s = f"{median(epoch['cpu_s'] for epoch in plain):.2f}"
            yield [
                f"`{name}`",
                cpu_s,
                *_cells(sides["default"], plain),
                *_cells(sides["shard_input"], plain),
            ]


def _cells(epochs: list[dict[str, float]], plain: list[dict[str, float]]) -> list[str]:
    def ratios(name: str) -> list[float]:
        return [ours[name] / theirs[name] for ours, theirs in zip(epochs, plain, strict=True)]

    is_cached = plain[-1]["read_bytes"] < 10**6
    return [
        with_range(ratios("cpu_s")),
        "" if is_cached else f"{median(ratios('read_bytes')):.2f}",
        f"{median(ratios('peak_bytes')):.2f}",
    ]


def python_input(results: dict[str, Any]) -> Rows:
    yield ["Milliseconds per step", "One host", "Two hosts"]
    layouts = list(results["hosts"].values())
    for case in layouts[0]:
        rounds = [cases[case]["current"] for cases in layouts]
        yield [case, *(f"{median(ms):.1f} ({min(ms):.1f} to {max(ms):.1f})" for ms in rounds)]


def input_accuracy(results: dict[str, Any]) -> Rows:
    yield ["Accuracy, %", "One process", "`shard_input`, 4 ranks"]
    for name, sides in results["accuracies"].items():
        by_seed = (sides["plain"], sides["shard_input"])
        yield [name, *(f"{100 * mean(runs):.2f}±{100 * stdev(runs):.2f}" for runs in by_seed)]


def input_scaling(results: dict[str, Any]) -> Rows:
    yield ["With `shard_input`", "Medians", "Ratio"]
    if sides := results["cases"].get("example"):
        ours, theirs = sides["shard_input"], sides["horovod"]
        yield [
            "Images per second on 2 ranks: tfdist / Horovod",
            f"{median(ours):.0f} / {median(theirs):.0f}",
            with_range([one / other for one, other in zip(ours, theirs, strict=True)]),
        ]

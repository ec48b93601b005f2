"""The tables of default_launch.py, first_step.py, calls.py and long_run.py."""

import statistics

from tools.figures.tables import milliseconds, Rows, with_range


def launch_ratios(times_s: dict[str, list[float]], side: str = "default") -> list[float]:
    """Returns each round's step time of a side, over that of the faster loop."""
    best = min((times_s["by-hand"], times_s["by-hand-unpinned"]), key=statistics.median)
    return [ours / loop for ours, loop in zip(times_s[side], best, strict=True)]


def default_launch(results: dict) -> Rows:
    times_s = results["times_s"]
    yield ["Step time over the loop's", "tfdist", "Plain Keras", "tfdist, XLA", "Plain Keras, XLA"]
    for model in times_s:
        if not model.endswith("-xla"):
            ratios = [
                launch_ratios(times_s[model + suffix], side)
                for suffix in ("", "-xla")
                for side in ("default", "plain-threads")
            ]
            yield [f"`{model}`", *map(with_range, ratios)]


def first_step_core(results: dict) -> Rows:
    yield ["CPU time after `import keras`", "Plain Keras, s", "A rank, s", "Ratio"]
    for name, times_s in results["times_s"].items():
        sides = times_s["plain"], times_s["tfdist"]
        ratios = [ours / plain for plain, ours in zip(*sides, strict=True)]
        medians = [f"{statistics.median(side):.1f}" for side in sides]
        yield [f"`{name}`", *medians, with_range(ratios)]


def call_ratios(times_s: dict[str, list[float]]) -> list[float]:
    """Returns each round's time for a call, over that of plain Keras."""
    return [ours / plain for ours, plain in zip(times_s["tfdist"], times_s["plain"], strict=True)]


def calls(results: dict) -> Rows:
    yield [
        "Call",
        "Small: plain Keras, ms",
        "Ours over it",
        "Large: plain Keras, ms",
        "Ours over it",
    ]
    for title, cases in results["times_s"].items():
        cells = [title]
        for times_s in cases.values():
            plain_ms = 1000 * statistics.median(times_s["plain"])
            cells += [milliseconds(plain_ms, ".1f"), with_range(call_ratios(times_s))]
        yield cells


def long_run(results: dict) -> Rows:
    windows = len(results["largest"]["threads"])
    ends = [results["epochs"] * (index + 1) // windows for index in range(windows)]
    yield ["Up to epoch", *map(str, ends)]
    for name, values in results["largest"].items():
        yield [name, *map(str, values)]


TABLES = (default_launch, first_step_core, calls, long_run)

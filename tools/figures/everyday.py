"""The tables of default_launch.py, first_step.py and long_run.py."""

import statistics

from tools.figures.tables import Rows, with_range


def launch_ratios(times_s: dict[str, list[float]]) -> list[float]:
    """Returns each round's step time under the default launch, over that of the faster loop."""
    best = min((times_s["by-hand"], times_s["by-hand-unpinned"]), key=statistics.median)
    return [ours / loop for ours, loop in zip(times_s["default"], best, strict=True)]


def default_launch(results: dict) -> Rows:
    times_s = results["times_s"]
    yield ["Step time over the loop's", "Without XLA", "With XLA"]
    for model in times_s:
        if not model.endswith("-xla"):
            ratios = [launch_ratios(times_s[model + suffix]) for suffix in ("", "-xla")]
            yield [f"`{model}`", *map(with_range, ratios)]


def start_ratio(times_s: dict[str, list[float]], before_s: float = 0.0) -> float:
    """Returns a program's median time over plain Keras's, if both spend `before_s` first."""
    pairs = zip(times_s["tfdist"], times_s["plain"], strict=True)
    return statistics.median((ours + before_s) / (plain + before_s) for ours, plain in pairs)


def first_step(results: dict) -> Rows:
    programs = results["times_s"]
    yield [f"CPU time over plain Keras, {len(programs)} programs", "Median (range)", "Worst"]
    starts = {"From the process's start": results["import_keras_s"], "After `import keras`": 0.0}
    for title, before_s in starts.items():
        ratios = {name: start_ratio(times_s, before_s) for name, times_s in programs.items()}
        worst = max(ratios, key=ratios.__getitem__)
        yield [title, with_range(list(ratios.values())), f"`{worst}`"]


def first_step_core(results: dict) -> Rows:
    yield ["CPU time after `import keras`", "Plain Keras, s", "A rank, s", "Ratio"]
    for name, times_s in results["times_s"].items():
        sides = times_s["plain"], times_s["tfdist"]
        ratios = [ours / plain for plain, ours in zip(*sides, strict=True)]
        medians = [f"{statistics.median(side):.1f}" for side in sides]
        yield [f"`{name}`", *medians, with_range(ratios)]


def long_run(results: dict) -> Rows:
    windows = len(results["largest"]["threads"])
    ends = [results["epochs"] * (index + 1) // windows for index in range(windows)]
    yield ["Up to epoch", *map(str, ends)]
    for name, values in results["largest"].items():
        yield [name, *map(str, values)]


TABLES = (default_launch, first_step, first_step_core, long_run)

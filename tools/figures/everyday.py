"""The tables of default_launch.py, first_step.py and long_run.py."""

import statistics


def launch_ratios(times_s: dict[str, list[float]]) -> list[float]:
    """Returns each round's step time under the default launch, over that of the faster loop."""
    best = min((times_s["by-hand"], times_s["by-hand-unpinned"]), key=statistics.median)
    return [ours / loop for ours, loop in zip(times_s["default"], best, strict=True)]

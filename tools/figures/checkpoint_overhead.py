"""The table of checkpoint_overhead.json."""

from statistics import median

from tools.figures.tables import Rows, with_range


def checkpoint_overhead(results: dict[str, dict[str, dict[str, list[float]]]]) -> Rows:
    yield ["Time", "Seconds", "1.4.0", "Ratio"]
    for case, sides in results["times_s"].items():
        ours, theirs = sides["current"], sides["baseline"]
        ratios = [one / other for one, other in zip(ours, theirs, strict=True)]
        yield [case, f"{median(ours):.3g}", f"{median(theirs):.3g}", with_range(ratios)]

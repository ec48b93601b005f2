"""The tables of report.json."""

from statistics import median

from tools.figures.tables import Rows, with_range


def report_headlines(results: dict) -> Rows:
    yield ["Planted delay", "The headline names", "Parts over the wall time of `fit`"]
    for cause, run in results["planted"].items():
        named = run["headline"].partition(" is ")[2].partition(":")[0]
        yield [cause.capitalize(), named, f"{run['parts_s'] / run['wall_s']:.3f}"]


def report_overhead(results: dict) -> Rows:
    yield ["Step without the report, ms", "With it, ms", "Ratio"]
    sides = results["steps_s"]["without"], results["steps_s"]["with"]
    ratios = [reported / plain for plain, reported in zip(*sides, strict=True)]
    yield [*(f"{1000 * median(side):.1f}" for side in sides), with_range(ratios)]


TABLES = (report_headlines, report_overhead)

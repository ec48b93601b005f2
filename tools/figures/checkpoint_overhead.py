"""The table of checkpoint_overhead.json."""

from statistics import median

from tools.figures.tables import Rows


def checkpoint_overhead(results: dict[str, dict[str, dict[str, list[float]]]]) -> Rows:
    yield ["Time", "Milliseconds"]
    for case, sides in results["times_s"].items():
        times_ms = [1000 * time_s for time_s in sides["current"]]
        yield [case, f"{median(times_ms):.0f} ({min(times_ms):.0f} to {max(times_ms):.0f})"]

"""The tables of records.json."""

from statistics import median

from tools.figures.tables import Rows, with_range

Results = dict[str, dict[str, dict[str, dict[str, list[float]]]]]


def records_bytes(results: dict[str, dict[str, dict[str, dict[str, float]]]]) -> Rows:
    splits = results["parts"]["bytes"]
    yield ["Bytes of one rank, over 1/N of all", *(f"{int(n):,} ranks" for n in splits["train"])]
    for split, shares in splits.items():
        yield [f"`{split}-*`", *(f"{share * int(size):.2f}" for size, share in shares.items())]


def records_steps(results: Results) -> Rows:
    yield ["CPU time of a step's input", "One process, ms", "256 ranks", "2,048 ranks"]
    for name, sides in results["parts"]["steps"].items():
        ratios = (_ratio(sides[size], sides["1"]) for size in ("256", "2048"))
        yield [name, f"{1000 * median(sides['1']):.0f}", *ratios]


def records_throughput(results: Results) -> Rows:
    yield ["Records per second", "`records`", "`interleave`", "Ratio"]
    for name, sides in (results["parts"]["throughput"] | results["parts"]["latency"]).items():
        ours, theirs = sides["records"], sides["interleave"]
        yield [name, f"{median(ours):,.0f}", f"{median(theirs):,.0f}", _ratio(ours, theirs)]


def _ratio(above: list[float], below: list[float]) -> str:
    return with_range([one / other for one, other in zip(above, below, strict=True)])


TABLES = (records_bytes, records_steps, records_throughput)

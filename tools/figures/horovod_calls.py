"""The table of horovod_calls.json."""

from statistics import median

from tools.figures.tables import Rows, with_range


def horovod_calls(results: dict[str, dict[str, dict[str, list[float]]]]) -> Rows:
    yield ["CPU time of a call", "Horovod, ms", "Ours over it, `tfdist run`", "`horovodrun`"]
    for case, sides in results["times_ms"].items():
        theirs = sides["horovod"]
        ratios = [
            with_range([one / other for one, other in zip(sides[side], theirs, strict=True)])
            for side in ("tfdist", "tfdist under horovodrun")
        ]
        yield [case, f"{median(theirs):.2f}", *ratios]

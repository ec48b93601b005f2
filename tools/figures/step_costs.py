"""The tables of device_backend.py, layerwise.py and small_steps.py."""

from statistics import median

from tools.figures.tables import Rows, with_range


def _ratio(above: list[float], below: list[float]) -> str:
    return with_range([one / other for one, other in zip(above, below, strict=True)])


def device_backend(results: dict) -> Rows:
    yield ["Gradients", "With its default packing", "With packs of 1 MiB"]
    for size, result in results.items():
        if size.endswith(" MB"):
            yield [size, *map(with_range, result["speedups"].values())]


def layerwise(results: dict) -> Rows:
    yield ["Step time of", "Over that of", "Ratio"]
    for name in ("Muon", "Adam"):
        times_s = results[name]["steps_s"]
        yield [f"{name} with `shard_optimizer`", name, _ratio(times_s["sharded"], times_s["plain"])]
    times_s = results["K-FAC"]["steps_s"]
    yield ["K-FAC", "SGD", _ratio(times_s["K-FAC"], times_s["SGD"])]


def small_steps(results: dict) -> Rows:
    yield ["Side", "Milliseconds", "Over one Keras process"]
    by_side = results["times_ms"]
    for side, times_ms in by_side.items():
        ratio = "" if side == "keras" else _ratio(times_ms, by_side["keras"])
        yield [f"`{side}`", f"{median(times_ms):.2f}", ratio]


TABLES = (device_backend, layerwise, small_steps)

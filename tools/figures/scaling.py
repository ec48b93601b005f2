"""The tables and the chart of benchmarks/scaling.py. What was not measured stays empty."""

import json
import pathlib
from statistics import median

from tools.figures.tables import milliseconds, MODELS, RESULTS, Rows, with_range

CORE = ("resnet50", "vit", "gpt2", "recommender", "mlp")
# A row has a title, and the sides whose times are its numerator and denominator. A trailing "*"
# stands for the XLA setting at which tfdist is faster on that model.
BASIC = {
    "tfdist, without XLA": ("plain", "tfdist"),
    "tfdist, with XLA": ("plain-xla", "tfdist-xla"),
}
PEERS = {
    "Keras on JAX": ("plain-jax", "jax"),
    "PyTorch DDP": ("plain-torch", "ddp"),
    "Horovod": ("plain-keras2", "horovod"),
}
TWO_HOSTS = {
    "tfdist": ("plain*", "tfdist-10g*"),
    "PyTorch DDP": ("plain-torch", "ddp-10g"),
    "Horovod": ("plain-keras2", "horovod-10g"),
}
COLORS = {
    "tfdist": "tab:blue",
    "Keras on JAX": "tab:green",
    "PyTorch DDP": "tab:orange",
    "Horovod": "silver",
}


def stored() -> dict:
    """Returns the comparisons of steps, by model and pair of sides."""
    path = RESULTS / "scaling.json"
    return {"step": json.loads(path.read_text())["step"] if path.exists() else {}}


def _times(comparisons: dict, pair: tuple[str, str]) -> list[list[float]]:
    """Returns the times of two sides from the rounds in which they alternated, if there are any.

    Of a framework with two settings, it takes the one that favors that framework.
    """
    by_sides = {frozenset(c["times_s"]): c["times_s"] for c in comparisons.values()}

    ours = by_sides.get(frozenset({"tfdist", "tfdist-xla"}), {})
    for suffix in sorted(("", "-xla"), key=lambda suffix: median(ours.get(f"tfdist{suffix}", [0]))):
        above, below = (side.replace("*", suffix) for side in pair)
        settings = []
        for sides in ((above, below), (above, f"{below}-unfused")):
            if times_s := by_sides.get(frozenset(sides)):
                settings.append([times_s[side] for side in sides])
        if settings:
            return max(settings, key=lambda times: median(_ratios(*times)))
    return [[], []]


def _ratios(above: list[float], below: list[float]) -> list[float]:
    return [one / other for one, other in zip(above, below, strict=True)]


def _ratio_cell(above: list[float], below: list[float]) -> str:
    return with_range(_ratios(above, below))


def _table(by_model: dict, title: str, models: tuple, rows: dict, cell=_ratio_cell) -> Rows:
    yield [title, *(MODELS[model] for model in models)]
    for label, pair in rows.items():
        times = [_times(by_model.get(model, {}), pair) for model in models]
        cells = [cell(above, below) if above else "" for above, below in times]
        if any(cells):
            yield [label, *cells]


def scaling(results: dict) -> Rows:
    return _table(results["step"], "Efficiency, one host", CORE, BASIC | PEERS)


def scaling_two_hosts(results: dict) -> Rows:
    return _table(results["step"], "Efficiency, two hosts at 10 Gbit/s", ("mlp",), TWO_HOSTS)


def scaling_throughput(results: dict) -> Rows:
    rows = {
        "Keras on JAX": ("tfdist*", "jax"),
        "PyTorch DDP, without `torch.compile`": ("tfdist*", "ddp"),
        "Horovod, on TensorFlow 2.15 without XLA": ("tfdist*", "horovod"),
    }
    title = "Throughput of tfdist over"
    return _table(results["step"], title, CORE, rows, lambda ours, peer: _ratio_cell(peer, ours))


def scaling_import(results: dict) -> Rows:
    rows = {"Horovod": ("import", "horovod")}
    title = "Throughput of `tfdist.horovod` over"
    return _table(results["step"], title, CORE, rows, lambda ours, peer: _ratio_cell(peer, ours))


def scaling_xla(results: dict) -> Rows:
    def cell(*times_s):
        return " / ".join(milliseconds(1000 * median(values), ".1f") for values in times_s)

    pair = ("tfdist-xla", "tfdist")
    title = "tfdist's step with XLA / without"
    _, *ratios = _table(results["step"], title, CORE, {"Ratio": pair})
    yield from _table(results["step"], title, CORE, {"Milliseconds": pair}, cell)
    yield from ratios


def scaling_by_hand(results: dict) -> Rows:
    rows = {
        "The hand-written loop, without XLA": ("tfdist", "by-hand"),
        "The hand-written loop, with XLA": ("tfdist-xla", "by-hand-xla"),
    }
    return _table(results["step"], "Step time of tfdist vs.", ("mlp",), rows)


def draw(results: dict, path: pathlib.Path) -> None:
    """Plots the median efficiencies and their ranges."""
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    rows = {"tfdist": ("plain*", "tfdist*")} | PEERS
    width = 0.2
    figure = Figure(figsize=(9, 3.2), layout="constrained")
    axis = figure.subplots()
    for column, model in enumerate(CORE):
        for index, (label, pair) in enumerate(rows.items()):
            if ratios := _ratios(*_times(results["step"].get(model, {}), pair)):
                x = column + width * (index - (len(rows) - 1) / 2)
                axis.bar(x, median(ratios), width, color=COLORS[label])
                axis.vlines(x, min(ratios), max(ratios), color="black", linewidth=0.8)
                axis.text(x, 0.04, f"{median(ratios):.2f}", ha="center", rotation=90, size=8)
    axis.axhline(1, color="gray", linestyle="--", linewidth=0.8)
    axis.set_xticks(range(len(CORE)), [MODELS[model] for model in CORE])
    axis.set(xlim=(-0.5, len(CORE) - 0.5), ylabel="Scaling efficiency")
    axis.spines[["top", "right"]].set_visible(False)
    handles = [Patch(color=color, label=label) for label, color in COLORS.items()]
    figure.legend(handles=handles, loc="outside upper center", ncols=len(handles), frameon=False)
    figure.supxlabel(
        "Step time of two plain CPU processes over that of two ranks of the same framework; "
        "higher is better",
        fontsize="small",
    )
    figure.savefig(path, dpi=120)


TABLES = (
    scaling,
    scaling_two_hosts,
    scaling_throughput,
    scaling_import,
    scaling_xla,
    scaling_by_hand,
)

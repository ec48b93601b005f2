"""The tables and the chart of benchmarks/scaling.py. What was not measured stays empty."""

import json
import pathlib
from statistics import median

from tools.figures.tables import milliseconds, MODELS, RESULTS, Rows, with_range

PATH = RESULTS / "scaling.json"
CORE = ("resnet50", "vit", "gpt2", "recommender", "mlp")
# tfdist is not tuned for these. They get a column once they are measured.
HELD_OUT = ("mobilenet", "lstm")
ALL = (*CORE, *HELD_OUT)
# A row has a title, and the sides whose times are its numerator and denominator. A trailing "*"
# stands for the XLA setting at which tfdist is faster on that model.
BASIC = {
    "tfdist, without XLA": ("plain", "tfdist"),
    "tfdist, with XLA": ("plain-xla", "tfdist-xla"),
}
PEERS = {
    "Keras on JAX": ("plain-jax", "jax"),
    "Keras on PyTorch": ("plain-keras-torch", "keras-torch"),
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
    "Keras on PyTorch": "tab:red",
    "PyTorch DDP": "tab:orange",
    "Horovod": "silver",
}


def stored(path: pathlib.Path = PATH) -> dict:
    """Returns the comparisons of steps, by model and pair of sides."""
    return {"step": json.loads(path.read_text())["step"] if path.exists() else {}}


def _times(comparisons: dict, pair: tuple[str, str]) -> list[list[float]]:
    """Returns the times of two sides from the rounds in which they alternated, if there are any.

    Of a framework with several settings, it takes the one that favors that framework.
    """
    by_sides = {frozenset(c["times_s"]): c["times_s"] for c in comparisons.values()}

    ours = by_sides.get(frozenset({"tfdist", "tfdist-xla"}), {})
    for suffix in sorted(("", "-xla"), key=lambda suffix: median(ours.get(f"tfdist{suffix}", [0]))):
        above, below = (side.replace("*", suffix) for side in pair)
        settings = []
        # A compiled peer has a compiled baseline.
        compiled = f"{above}-compiled" if above.startswith("plain") else above
        for sides in ((above, below), (above, f"{below}-unfused"), (compiled, f"{below}-compiled")):
            if times_s := by_sides.get(frozenset(sides)):
                settings.append([times_s[side] for side in sides])
        if settings:
            return max(settings, key=lambda times: median(_ratios(*times)))
    return [[], []]


def _ratios(above: list[float], below: list[float]) -> list[float]:
    return [one / other for one, other in zip(above, below, strict=True)]


def _ratio_cell(above: list[float], below: list[float]) -> str:
    return with_range(_ratios(above, below))


def _of_one_launch(by_model: dict, models: tuple, rows: dict) -> dict:
    """Leaves out pinned comparisons if the rows have others, so that no table mixes the two."""
    default = {
        model: {pair: c for pair, c in comparisons.items() if c.get("launch") == "default"}
        for model, comparisons in by_model.items()
    }
    return default if any(_is_measured(default, model, rows) for model in models) else by_model


def _is_measured(by_model: dict, model: str, rows: dict) -> bool:
    return any(_times(by_model.get(model, {}), pair)[0] for pair in rows.values())


def _columns(by_model: dict, models: tuple, rows: dict) -> list[str]:
    return [model for model in models if model in CORE or _is_measured(by_model, model, rows)]


def _table(by_model: dict, title: str, models: tuple, rows: dict, cell=_ratio_cell) -> Rows:
    by_model = _of_one_launch(by_model, models, rows)
    models = _columns(by_model, models, rows)
    yield [title, *(MODELS[model] for model in models)]
    for label, pair in rows.items():
        times = [_times(by_model.get(model, {}), pair) for model in models]
        cells = [cell(above, below) if above else "" for above, below in times]
        if any(cells):
            yield [label, *cells]


def scaling(results: dict) -> Rows:
    return _table(results["step"], "Efficiency, one host", ALL, BASIC | PEERS)


def scaling_two_hosts(results: dict) -> Rows:
    return _table(results["step"], "Efficiency, two hosts at 10 Gbit/s", ("mlp",), TWO_HOSTS)


def scaling_throughput(results: dict) -> Rows:
    sides = {
        side for pairs in results["step"].values() for c in pairs.values() for side in c["times_s"]
    }

    def setting(peer):
        return "best of eager and compiled" if f"{peer}-compiled" in sides else "eager"

    peers = {
        "Keras on JAX": ("tfdist*", "jax"),
        f"Keras on PyTorch, {setting('keras-torch')}": ("tfdist*", "keras-torch"),
        f"PyTorch DDP, {setting('ddp')}": ("tfdist*", "ddp"),
        "Horovod": ("tfdist*", "horovod"),
    }
    title = "Throughput of tfdist over"
    table = _table(results["step"], title, ALL, peers, lambda ours, peer: _ratio_cell(peer, ours))
    # A row for each model keeps the README's table narrow.
    return map(list, zip(*table, strict=True))


def scaling_import(results: dict) -> Rows:
    rows = {"Horovod": ("import", "horovod")}
    title = "Throughput of `tfdist.horovod` over"
    return _table(results["step"], title, ALL, rows, lambda ours, peer: _ratio_cell(peer, ours))


def scaling_xla(results: dict) -> Rows:
    def cell(*times_s):
        return " / ".join(milliseconds(1000 * median(values), ".1f") for values in times_s)

    pair = ("tfdist-xla", "tfdist")
    title = "tfdist's step with XLA / without"
    _, *ratios = _table(results["step"], title, ALL, {"Ratio": pair})
    yield from _table(results["step"], title, ALL, {"Milliseconds": pair}, cell)
    yield from ratios


def scaling_batch_norm(results: dict) -> Rows:
    rows = {"Over `sync_batch_norm=False`": ("sync-bn*", "tfdist*")}
    return _table(results["step"], "Step time by default", ("resnet50", "mobilenet"), rows)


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
    by_model = _of_one_launch(results["step"], ALL, rows)
    models = _columns(by_model, ALL, rows)
    rows = {
        label: pair
        for label, pair in rows.items()
        if any(_is_measured(by_model, model, {label: pair}) for model in models)
    } or rows
    width = 0.8 / len(rows)
    figure = Figure(figsize=(1.8 * len(models), 3.2), layout="constrained")
    axis = figure.subplots()
    for column, model in enumerate(models):
        for index, (label, pair) in enumerate(rows.items()):
            if ratios := _ratios(*_times(by_model.get(model, {}), pair)):
                x = column + width * (index - (len(rows) - 1) / 2)
                axis.bar(x, median(ratios), width, color=COLORS[label])
                axis.vlines(x, min(ratios), max(ratios), color="black", linewidth=0.8)
                axis.text(x, 0.04, f"{median(ratios):.2f}", ha="center", rotation=90, size=8)
    axis.axhline(1, color="gray", linestyle="--", linewidth=0.8)
    axis.set_xticks(range(len(models)), [MODELS[model] for model in models])
    axis.set(xlim=(-0.5, len(models) - 0.5), ylabel="Scaling efficiency")
    axis.spines[["top", "right"]].set_visible(False)
    handles = [Patch(color=COLORS[label], label=label) for label in rows]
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
    scaling_batch_norm,
    scaling_by_hand,
)

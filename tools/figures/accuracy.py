"""The tables and the plot of accuracy.json, and of the other benchmarks of accuracy."""

import pathlib
from statistics import mean, stdev

from tools.figures.tables import Rows, stored

TITLES = {
    "sgd": "Momentum SGD",
    "adam": "Adam",
    "scaling": "Scaling and warmup",
    "ramp": "Batch size ramp",
    "lars": "LARS",
    "lars_lagging": "LARS, default batch normalization",
    "dgc": "DGC",
    "dgc_guide": "DGC, 4 ranks",
    "five_methods": "Five methods",
    **{f"recipe_{name}": f'`"{name}"`' for name in ("scaling", "lars", "ramp", "dgc")},
}
NETWORKS = {
    "residual": "Residual",
    "plain": "Plain",
    "transformer_adam": "Transformer",
    "transformer_sgd": "Transformer",
}
PLOTTED = ("sgd", "scaling", "ramp", "lars")
DENSE = {"dgc": "scaling", "five_methods": "lars"}
Settings = dict[tuple[int, str], list[dict]]


def tested(results: dict, network: str) -> Settings:
    """Groups the runs on the test set by batch size and method; the baseline comes first."""
    order = list(TITLES)
    groups: Settings = {}
    for run in results["runs"]:
        if (run["split"], run["network"]) == ("test", network):
            groups.setdefault((run["batch_size"], run["method"]), []).append(run)
    return {
        key: groups[key] for key in sorted(groups, key=lambda key: (key[0], order.index(key[1])))
    }


def score(runs: list[dict]) -> tuple[float, float]:
    accuracies = [run["accuracy"] for run in runs]
    return mean(accuracies), stdev(accuracies)


def _cells(runs: list[dict], baseline: list[dict]) -> list[str]:
    accuracy, spread = score(runs)
    difference = "" if runs is baseline else f"{accuracy - score(baseline)[0]:+.2f}"
    return [f"{runs[0]['value']:g}", f"{accuracy:.2f}±{spread:.2f}", difference]


def _against_baseline(settings: Settings) -> Rows:
    yield ["Batch size", "Method", "Updates", "Value", "Accuracy", "Difference"]
    for (size, method), runs in settings.items():
        baseline = next(iter(settings.values()))
        yield [f"{size:,}", TITLES[method], f"{runs[0]['updates']:,}", *_cells(runs, baseline)]


def large_batches(results: dict) -> Rows:
    settings = tested(results, "residual")
    return _against_baseline({key: runs for key, runs in settings.items() if key[1] not in DENSE})


def starting_values(results: dict) -> Rows:
    return _against_baseline(tested(results, "plain"))


def sparse_gradients(results: dict) -> Rows:
    sizes = {
        "gradient_bytes": "Gradient, kB",
        "bytes_per_step": "Sent per step, kB",
        "last_bytes_per_step": "In the last epoch",
    }
    yield ["Method", "Value", "Accuracy", "Difference", "Dense", *sizes.values()]
    settings = tested(results, "residual")
    for (size, method), runs in settings.items():
        if method in DENSE:
            sent = [f"{mean(run[name] for run in runs) / 1000:.1f}" for name in sizes]
            dense = settings[size, DENSE[method]]
            yield [
                TITLES[method],
                *_cells(runs, dense),
                "{:.2f}±{:.2f}".format(*score(dense)),
                *sent,
            ]


def _baseline(network: str) -> list[dict]:
    return next(iter(tested(stored("accuracy"), network).values()))


def recipe_accuracy(results: dict) -> Rows:
    """Gives each method's difference from the baseline, and its own standard deviation."""
    methods = ("recipe_lars", "recipe_ramp", "recipe_scaling")
    yield ["Network", "At batch size 32", "Batch size", *map(TITLES.get, methods)]
    for network in ("residual", "plain", "transformer_adam"):
        settings, baseline = tested(results, network), score(_baseline(network))
        for size in sorted({size for size, method in settings if method == "recipe_lars"}):
            cells = []
            for method in methods:
                if runs := settings.get((size, method)):
                    accuracy, spread = score(runs)
                    cells.append(f"{accuracy - baseline[0]:+.2f}±{spread:.2f}")
                else:
                    cells.append("not measured")
            yield [NETWORKS[network], "{:.2f}±{:.2f}".format(*baseline), f"{size:,}", *cells]


def recipe_dgc(results: dict) -> Rows:
    yield ["Network", "At batch size 32", "Dense", "DGC", "DGC against dense", "Bytes sent"]
    for network in ("residual", "plain", "transformer_sgd"):
        settings = tested(results, network)
        dense, sparse = settings.get((512, "recipe_scaling")), settings.get((512, "recipe_dgc"))
        if dense and sparse:
            scores = ["{:.2f}±{:.2f}".format(*score(runs)) for runs in (dense, sparse)]
            sent = mean(run["bytes_per_step"] / run["gradient_bytes"] for run in sparse)
            yield [
                NETWORKS[network],
                "{:.2f}±{:.2f}".format(*score(_baseline(network))),
                *scores,
                f"{score(sparse)[0] - score(dense)[0]:+.2f}",
                f"{sent:.0%}",
            ]


TABLES = (large_batches, sparse_gradients, starting_values)


def plot(results: dict, path: pathlib.Path) -> None:
    from matplotlib.figure import Figure

    settings = tested(results, "residual")
    figure = Figure(figsize=(6.5, 4), layout="constrained")
    axis = figure.subplots()
    for method, marker in zip(PLOTTED, "os^D", strict=True):
        points = [(size, *score(runs)) for (size, name), runs in settings.items() if name == method]
        if points:
            label = TITLES[method] + (", up to this size" if method == "ramp" else "")
            axis.errorbar(*zip(*points, strict=True), marker=marker, capsize=3, label=label)
    sizes = sorted({size for size, _ in settings})
    axis.set_xscale("log", base=2)
    axis.set_xticks(sizes, [f"{size:,}" for size in sizes])
    axis.set(xlabel="Global batch size", ylabel="Test accuracy, %")
    axis.set_title("A small residual network on Fashion-MNIST, at equal epochs")
    axis.grid(axis="y", alpha=0.3)
    axis.legend()
    figure.savefig(path, dpi=120)


def batch_norm_accuracy(results: dict) -> Rows:
    yield ["Network", "Samples per replica", "Batches", "Plain Keras", "tfdist", "Difference"]
    sides = results["accuracies"]
    for name, plain in sides["plain"].items():
        ours = sides["tfdist"][name]
        cells = [f"{100 * mean(runs):.2f}±{100 * stdev(runs):.2f}" for runs in (plain, ours)]
        yield [*name.split(), *cells, f"{100 * (mean(ours) - mean(plain)):+.2f}"]

"""The tables of asynchronous_throughput.py, asynchronous_gpus.py and asynchronous_accuracy.py."""

from statistics import mean, median, stdev

from tools.figures.tables import Rows, with_range

_BACKENDS = {"mpirun": "MPI", "tensorflow": "TCP"}
_SIDES = {
    "asynchronous": "`Asynchronous()`",
    "synchronous": "Synchronous, each rank sleeping for a third as long",
    "same sleeps": "Synchronous, with the same sleeps",
}
_METHODS = {
    "synchronous": "Synchronous",
    "asynchronous": "`Asynchronous()`",
    "delay": '`Asynchronous(compensation="delay")`',
    "rate": '`Asynchronous(compensation="rate")`',
}


def asynchronous_throughput(results: dict) -> Rows:
    yield ["Backend", "Training", "Updates per second", "Over the sum of the ranks alone"]
    for launcher, rounds in results["rounds"].items():
        for side, title in _SIDES.items():
            rate = median(row[side] for row in rounds)
            ratios = [row[side] / row["alone"] for row in rounds]
            yield [_BACKENDS[launcher], title, f"{rate:.1f}", with_range(ratios)]


def asynchronous_gpus(results: dict) -> Rows:
    yield ["Slow rank", "Over the sum of the ranks alone"]
    for rank, ratios in results["by_slow_rank"].items():
        yield [rank, with_range(ratios)]


def asynchronous_accuracy(results: dict) -> Rows:
    yield ["Method", "Momentum", "Learning rate", "Mean staleness", "Accuracy", "Difference"]
    tested = {
        method: [
            run for run in results["runs"] if (run["method"], run["split"]) == (method, "test")
        ]
        for method in _METHODS
    }
    baseline = mean(run["accuracy"] for run in tested["synchronous"])
    for method, runs in tested.items():
        if not runs:
            continue
        momentum = runs[0]["momentum"]
        accuracies = [run["accuracy"] for run in runs]
        yield [
            _METHODS[method],
            f"{momentum:g}",
            f"{runs[0]['step_size'] * (1 - momentum):.3g}",
            f"{mean(run['staleness'] for run in runs):.1f}",
            f"{mean(accuracies):.2f}±{stdev(accuracies):.2f}",
            "" if method == "synchronous" else f"{mean(accuracies) - baseline:+.2f}",
        ]

"""Prints the table of docs/benchmarks.md from the stored results: `python benchmarks/fit_sides/table.py`."""

import json
import pathlib
import statistics

ONE, FAST, SLOW = "one host", "two hosts, 10 Gbit/s", "two hosts, 1 Gbit/s"
ROWS = {
    "Throughput over Keras on JAX": (ONE, "jax", "tfdist-mpi"),
    "Throughput over PyTorch DDP, one host": (ONE, "ddp", "tfdist-mpi"),
    "Throughput over PyTorch DDP, 10 Gbit/s": (FAST, "ddp", "tfdist-mpi"),
    "Throughput over PyTorch DDP, 1 Gbit/s": (SLOW, "ddp", "tfdist-mpi"),
    "Throughput over Horovod, one host": (ONE, "horovod", "tfdist-mpi"),
    "Throughput over Horovod, 10 Gbit/s": (FAST, "horovod", "tfdist-mpi"),
    "Throughput over Horovod, 1 Gbit/s": (SLOW, "horovod", "tfdist-mpi"),
    "Throughput over Horovod, both under `horovodrun`": (ONE, "horovod", "tfdist-horovod"),
    "Step time over the hand-written loop": (ONE, "tfdist-mpi", "by-hand"),
    "Step time over the hand-written loop, both without XLA": (ONE, "tfdist-mpi-graph", "by-hand-graph"),
    "Step time of a custom `train_step` over Keras's own": (ONE, "tfdist-mpi-custom", "tfdist-mpi"),
    "Step time with XLA over without, 1 Gbit/s": (SLOW, "tfdist-mpi", "tfdist-mpi-graph"),
}
"""The layout of each row, and the sides whose times are its numerator and denominator."""


def ratio(above: list[float], below: list[float]) -> str:
    ratios = [one / other for one, other in zip(above, below, strict=True)]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def main() -> None:
    found = json.loads((pathlib.Path(__file__).parents[1] / "results" / "fit.json").read_text())["found"]
    rows = {
        title: [ratio(sides[above]["epochs_s"], sides[below]["epochs_s"]) for sides in found[layout].values()]
        for title, (layout, above, below) in ROWS.items()
    }
    for title, suffix in (("with XLA", ""), ("without XLA", "-graph")):
        rows[f"Time to the first step over one process, {title} (one run)"] = [
            f"{sides[f'tfdist-mpi{suffix}']['first_step_s'] / sides[f'alone{suffix}']['first_step_s']:.2f}"
            for sides in found[ONE].values()
        ]
    print("| | MLP | Transformer | Convnet |\n|---|---|---|---|")
    for title, cells in rows.items():
        print(f"| {title} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()

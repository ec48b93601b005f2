"""The generated tables. The function NAME gets NAME.json and yields the rows, header first."""

import json
import pathlib
from collections.abc import Iterator
from statistics import mean, median, pstdev

ROOT = pathlib.Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks" / "results"
Rows = Iterator[list[str]]
MODELS = {
    "resnet50": "ResNet-50",
    "vit": "ViT",
    "gpt2": "GPT-2",
    "recommender": "Recommender",
    "mlp": "MLP",
    "mobilenet": "MobileNet (held out)",
    "lstm": "LSTM (held out)",
}


def stored(benchmark: str) -> dict:
    return json.loads((RESULTS / f"{benchmark}.json").read_text())


def with_range(values: list[float]) -> str:
    return f"{median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def milliseconds(ms: float, below_100: str) -> str:
    return format(ms, ".0f" if ms >= 100 else below_100)


def partitioning(results: dict) -> Rows:
    yield ["Case", "Baseline", "Step", "First step"]
    titles = {
        "simclr": ("SimCLR", "A manual `all_gather`"),
        "sync_batch_norm": ("`sync_batch_norm`, four convolutional blocks", "Without the option"),
        "global_randomness": ("`global_randomness`, the same network", "Without the option"),
        "short_batches": ("Counting each batch's samples, the same network", "`drop_remainder`"),
    }
    for case, labels in titles.items():
        ratios = results["ratios"][case]
        yield [*labels, with_range(ratios["step"]), with_range(ratios["first step"])]


def allreduce(results: dict) -> Rows:
    yield ["Milliseconds", "One host", "Two hosts, 1 Gbit/s"]
    titles = {
        "tfdist-mpi": "tfdist, MPI",
        "tfdist-tensorflow": "tfdist, TCP",
        "tfdist-horovod": "tfdist, Horovod",
        "horovod": "Horovod",
        "multiworker": "MultiWorkerMirroredStrategy",
        "ddp": "PyTorch DDP, Gloo",
    }
    layouts = results["medians_s"]
    for side in layouts["one host"]:
        times_ms = [1000 * layout[side] for layout in layouts.values()]
        yield [titles[side], *(milliseconds(ms, "#.3g") for ms in times_ms)]


def compression(results: dict) -> Rows:
    yield ["", "Uncompressed", "fp16", "int8", "DGC", "PowerSGD"]
    by_name = {name.lower(): side for name, side in results["sides"].items()}
    sides = [by_name[name] for name in ("none", "fp16", "int8", "dgc", "powersgd")]
    yield ["Seconds", *(f"{median(side['times_s']):.2f}" for side in sides)]
    yield ["MB per host", *(f"{median(side['sent_bytes']) / 1e6:.1f}" for side in sides)]


def advice(results: dict) -> Rows:
    settings = {
        "default": "Default",
        "bf16": "bf16",
        "int8": "int8",
        "powersgd": "PowerSGD",
        "dgc": "DGC",
        "local": "Local SGD",
        "diloco": "DiLoCo",
        "stale": "Bounded staleness",
        "sharded": "`shard_optimizer`",
    }
    yield ["Milliseconds per step", *settings.values()]
    for name, case in results["found"].items():
        yield [name, *(f"{case['measured_ms'][setting]:.0f}" for setting in settings)]


def checkpoint(results: dict) -> Rows:
    columns = {
        "State": "{state_mb:.0f} MB",
        "Pause (longest)": "{pause_s:.2f} s ({longest_pause_s:.2f})",
        "With the next step's delay": "{with_next_step_s:.2f} s",
        "All time lost": "{lost_s:.2f} s",
        "Extra memory": "{save_memory:.2f}x",
        "Resuming": "{resume_s:.2f} s",
        "Its extra memory": "{resume_memory:.2f}x",
    }
    yield list(columns)
    for case in results["cost"]:
        yield [cell.format(**case) for cell in columns.values()]


def tcp_scaling(results: dict) -> Rows:
    yield ["Ranks", "Time (ms)", "Connections that it opens"]
    for ranks, case in results["ranks"].items():
        yield [f"{int(ranks):,}", with_range(case["times_ms"]), str(case["connections"])]


def storage(results: dict) -> Rows:
    columns = {
        "Pause, first save": "first_pause_s",
        "Pause, later saves": "later_pause_s",
        "In the background, first save": "first_background_s",
        "In the background, later saves": "later_background_s",
    }
    yield ["Ranks", *columns]
    for ranks, case in results["metadata"].items():
        yield [f"{int(ranks):,}", *(_summary_ms(case[key]) for key in columns.values())]


def storage_s3() -> Rows:
    yield ["", "tfdist", "s3fs's `put_file` or `get_file`", "Ratio"]
    times = stored("storage")["s3"]
    for title, ours, other in (
        ("Saving", times["save_s"], times["s3fs_put_s"]),
        ("Resuming", times["resume_s"], times["s3fs_get_s"]),
    ):
        ratio = ours["median"] / other["median"]
        yield [title, _summary_ms(ours), _summary_ms(other), f"{ratio:.2f}"]


def _summary_ms(seconds: dict) -> str:
    low, high = seconds["range"]
    return f"{1000 * seconds['median']:.0f} ms ({1000 * low:.0f} to {1000 * high:.0f})"


def simulated_world(results: dict) -> Rows:
    columns = {
        "Largest message (elements)": "{largest_message:,}",
        "Traffic": "{traffic:.3f}",
        "Seconds to trace, one run": "{trace_s:.0f}",
    }
    yield ["Optimizer", "Ranks", *columns]
    titles = {"Adam": "Adam", "global_clipnorm": "Adam with `global_clipnorm`", "Lamb": "Lamb"}
    for case, trace in results["traces"].items():
        name, _, ranks = case.partition(" on ")
        if name in titles:
            yield [titles[name], ranks, *(cell.format(**trace) for cell in columns.values())]


def memory(results: dict) -> Rows:
    yield ["", "Ranks", "Building", "Training", "Saving in `fit`", "Saving after `fit`"]
    for mode, ranks in (
        ("replicated", 4),
        ("shard_optimizer", 4),
        *(("shard_weights", ranks) for ranks in (2, 4, 8)),
    ):
        peaks = results["cases"][f"train, 24 x 2048, adam, {mode}, {ranks} ranks"]["peak_mb"]
        mb = {phase: f"{max(values):,}" for phase, values in peaks.items()}
        saving = [mb["saving in fit"], mb["after fit"]] if "saving in fit" in mb else ["", ""]
        yield [
            "Replicated" if mode == "replicated" else f"`{mode}`",
            str(ranks),
            mb["building"],
            mb["training"],
            *saving,
        ]


def fine_tuning(results: dict) -> Rows:
    yield ["MiB", "Plain Keras", "Rank 0", "Highest other rank", "All ranks together"]
    for title, phase, name in (
        ("Peak while loading", "loading", "peak_mib"),
        ("After loading", "loading", "end_mib"),
        ("Peak in `fit`", "fit", "peak_mib"),
    ):
        sharded = results["sharded"][phase]
        chief, *others = sharded[name]
        total = sharded["peak_of_all_mib"] if name == "peak_mib" else sum(sharded[name])
        cells = (*results["plain"][phase][name], chief, max(others), total)
        yield [title, *(f"{mib:,}" for mib in cells)]


def sharded_steps(results: dict) -> Rows:
    yield ["Model", "Baseline", "Sharding", "Ratio (range)"]
    times = "\N{MULTIPLICATION SIGN}"
    for case, title, baseline, cell in (
        ("gpt2", f"distilgpt2, Adam, 2 {times} 64 tokens", "replicated", "{s:.2f} s"),
        ("pytorch", "Its shapes in PyTorch, over Gloo", "DDP", "{s:.2f} s (DDP)"),
        (
            "table",
            f"2M {times} 64 table, SGD, 1,024 {times} 16 indices",
            "replicated",
            "{ms:.0f} ms",
        ),
    ):
        sides = results["cases"][case]
        ms = sides.pop(baseline)["step_ms"]
        labels = [title, cell.format(ms=ms, s=ms / 1000)]
        for name, side in sides.items():
            yield [
                *labels,
                name if case == "pytorch" else f"`{name}`",
                with_range([side["ratio"], *side["range"]]),
            ]
            labels = ["", ""]


def pipeline(results: dict) -> Rows:
    titles = ["One device", "spectrain", "stale", "stash", "gpipe", "1f1b"]
    yield ["", *titles]
    yield ["Samples/s", *(f"{results['medians'][title.lower()]:,.0f}" for title in titles)]


def pipeline_depth(results: dict) -> Rows:
    yield ["", "Synchronous", "spectrain"]
    for task, title in (("images", "Characters"), ("text", "Text")):
        sides = [
            [run[side] for run in results["results"][task].values()]
            for side in ("synchronous", "spectrain")
        ]
        yield [
            f"{title}, 8 stages",
            *(f"{mean(scores):.2f}±{pstdev(scores):.2f}" for scores in sides),
        ]


def environments() -> Rows:
    """Groups all results by their versions and CPUs."""
    yield ["Results", "tfdist", "Python", "TensorFlow", "Keras", "CPU, if stored"]
    groups: dict[tuple[str, ...], list[str]] = {}
    for name in sorted(path.stem for path in RESULTS.glob("*.json")):
        results = stored(name)
        versions = {
            package.removesuffix("-cpu"): version
            for package, version in results["versions"].items()
        }
        cpus = "; ".join(dict.fromkeys(results.get("cpus", {}).values())).replace("(R)", "")
        groups.setdefault(
            (*(versions[key] for key in ("tfdist", "python", "tensorflow", "keras")), cpus), []
        ).append(f"`{name}`")
    *others, usual = sorted(groups, key=lambda cells: len(groups[cells]))
    for cells in others:
        yield [", ".join(groups[cells]), *cells]
    yield ["All others", *usual]


TABLES = (
    partitioning,
    allreduce,
    compression,
    advice,
    checkpoint,
    tcp_scaling,
    storage,
    simulated_world,
    memory,
    fine_tuning,
    sharded_steps,
    pipeline,
)

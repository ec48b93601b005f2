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
    "efficientnet": "EfficientNetB0",
    "vit": "ViT",
    "gpt2": "GPT-2",
    "recommender": "Recommender",
    "mlp": "MLP",
    "gated_mlp": "Gated MLP",
    "mobilenet": "MobileNet",
    "lstm": "LSTM",
}


def stored(benchmark: str) -> dict:
    return json.loads((RESULTS / f"{benchmark}.json").read_text())


def with_range(values: list[float]) -> str:
    return f"{median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def milliseconds(ms: float, below_100: str) -> str:
    return format(ms, ".0f" if ms >= 100 else below_100)


def step_profile(results: dict) -> Rows:
    parts = ["collectives", "packing", "barrier", "input"]
    yield ["Milliseconds", "Plain step", "Distributed step", *map(str.capitalize, parts)]
    for model, sides in results["times_ms"].items():
        for side, times in sides.items():
            options = {"sharded": "`shard_optimizer`", "xla": "XLA", "10g": "10 Gbit/s"}
            title = ", ".join([MODELS[model], *(options[key] for key in options if key in side)])
            added = [times[part][1] - times[part][0] for part in parts]
            yield [title, *(milliseconds(ms, ".1f") for ms in (*times["step"], *added))]


def partitioning(results: dict) -> Rows:
    yield ["Case", "Baseline", "Step", "First step"]
    release = "Release 1.1.0"
    titles = {
        "mlp": ("Residual MLP", release),
        "transformer": ("Transformer", release),
        "convnet": ("Convolutional network", release),
        "resnet50": ("ResNet-50", release),
        "gpt2": ("GPT-2, 12 narrow blocks", release),
        "simclr": ("SimCLR", "A manual `all_gather`"),
        "sync_batch_norm": ("`sync_batch_norm`, four convolutional blocks", "Without the option"),
        "global_randomness": ("`global_randomness`, the same network", "Without the option"),
    }
    for case, labels in titles.items():
        ratios = results["ratios"][case]
        yield [*labels, with_range(ratios["step"]), with_range(ratios["first step"])]


def allreduce(results: dict) -> Rows:
    yield ["Milliseconds", "Small step", "All-reduce, one host", "Two hosts, 1 Gbit/s"]
    titles = {
        "tfdist-mpi": "tfdist, MPI",
        "tfdist-tensorflow": "tfdist, TCP",
        "tfdist-horovod": "tfdist, Horovod",
        "horovod": "Horovod",
        "multiworker": "MultiWorkerMirroredStrategy",
        "ddp": "PyTorch DDP, Gloo",
    }
    small = stored("small_steps")["medians_ms"]
    layouts = results["medians_s"]
    for side in layouts["one host"]:
        times_ms = [small[side], *(1000 * layout[side] for layout in layouts.values())]
        yield [titles[side], *(milliseconds(ms, "#.3g") for ms in times_ms)]


def compression(results: dict) -> Rows:
    yield ["", "Uncompressed", "fp16", "int8", "DGC", "PowerSGD"]
    by_name = {name.lower(): side for name, side in results["sides"].items()}
    sides = [by_name[name] for name in ("none", "fp16", "int8", "dgc", "powersgd")]
    yield ["Seconds", *(f"{median(side['times_s']):.2f}" for side in sides)]
    yield ["MB per host", *(f"{median(side['sent_bytes']) / 1e6:.1f}" for side in sides)]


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
        "Tracing (CPU time, one run)": "{trace_s:.0f} s",
        "Largest message (elements)": "{largest_message:,}",
        "Traffic": "{traffic:.3f}",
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


def dgc(results: dict) -> Rows:
    def cell(cases: dict, name: str) -> str:
        accuracies = [run["accuracy"][-1] for run in cases[name].values()]
        return (
            f"{mean(accuracies):.2f}±{pstdev(accuracies):.2f} ({len(accuracies)})"
            if len(accuracies) > 1
            else f"{accuracies[0]:.2f} (1)"
        )

    yield ["", "Characters", "Text"]
    tasks = [results["runs"].get(task, {}) for task in ("images", "text")]
    sides = {"sgd": "Dense momentum SGD", "flushed": "DGC"}
    settings = {
        "": "",
        "-4": ", 4 ranks",
        "-long": ", 18 epochs",
        "-rate-0.1": ", rate 0.1",
        "-rate-0.2": ", rate 0.2",
        "-rate-0.4": ", rate 0.4",
    }
    for name, title in {
        **{
            side + suffix: method + setting
            for suffix, setting in settings.items()
            for side, method in sides.items()
        },
        "lars": "Dense LARS",
        "recipe-3": "Five methods, 3 ranks",
        "recipe-6": "Five methods, 6 ranks",
    }.items():
        if any(name in cases for cases in tasks):
            yield [title, *(cell(cases, name) if name in cases else "" for cases in tasks)]


def time_to_accuracy() -> Rows:
    def seconds(run: dict, goal: float) -> float | None:
        return next(
            (
                s
                for s, accuracy in zip(run["times_s"], run["accuracy"], strict=True)
                if accuracy >= goal
            ),
            None,
        )

    yield [
        "Width, first batch, precision",
        "Sparsity",
        "Ranks",
        "Seed",
        "Dense LARS, seed 0",
        "Five methods",
        "Speedup",
    ]
    cases = stored("time_to_accuracy")["runs"]["text"]
    wide = "1,024, 128, bfloat16"
    for names, labels in {
        ("lars-wide", "recipe-wide"): (wide, "99%", "2"),
        ("lars-wide", "recipe-sparser"): (wide, "99.5%", "2"),
        ("lars", "recipe"): ("256, 256, float16", "99%", "3"),
    }.items():
        dense, sparse = (cases[f"{name}-timed"] for name in names)
        for seed, own in sparse.items():
            runs = dense["0"], own
            times_s = [seconds(run, runs[0]["accuracy"][-1] - 1) for run in runs]
            cells = (
                f"{f'{s:.0f} s' if s else 'Never'} ({run['accuracy'][-1]:.1f}%)"
                for s, run in zip(times_s, runs, strict=True)
            )
            yield [*labels, seed, *cells, f"{times_s[0] / times_s[1]:.2f}x" if all(times_s) else ""]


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
    for name, case in stored("pipeline_depth_speed")["results"]["speed"].items():
        rates = case["samples_per_s"]
        where = "simulated devices" if name == "simulated" else f"stages of width {case['width']}"
        ratios = [
            ours / other for ours, other in zip(rates["spectrain"], rates["gpipe"], strict=True)
        ]
        yield [f"Throughput vs. GPipe, {case['stages']} {where}", "", with_range(ratios)]


def device_backend(results: dict) -> Rows:
    yield ["gradients", "with its default packing", "with packs of 1 MiB"]
    sides = ("MultiWorkerMirroredStrategy", "the same with packs of 1 MiB")
    for size in (key for key in results if key.endswith(" MB")):
        yield [size, *(with_range(results[size]["speedups"][side]) for side in sides)]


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
    step_profile,
    partitioning,
    device_backend,
    allreduce,
    compression,
    checkpoint,
    tcp_scaling,
    storage,
    simulated_world,
    memory,
    sharded_steps,
    dgc,
    pipeline,
    pipeline_depth,
)

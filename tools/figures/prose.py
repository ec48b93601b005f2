"""The figures inside sentences.

Each function covers a section, and yields markers with their numbers or ranges, without units.
"""

from collections.abc import Iterable, Iterator
from statistics import mean, median, quantiles

from tools.figures.tables import ONE, stored

Figures = Iterator[tuple[str, str]]


def span(values: Iterable[float], spec: str = ".2f") -> str:
    ordered = sorted(values)
    return f"{ordered[0]:{spec}} to {ordered[-1]:{spec}}"


def ratio(sides: dict[str, list[float]], above: str, below: str, spec: str = ".2f") -> str:
    return format(median(sides[above]) / median(sides[below]), spec)


def per_round(above: list[float], below: list[float]) -> list[float]:
    return [one / other for one, other in zip(above, below, strict=True)]


def scientific(value: float) -> str:
    return f"{value:.1e}".replace("e-0", "e-")


def readme() -> Figures:
    models = stored("fit")["found"][ONE].values()
    # Horovod's side is not compiled, so it is compared with tfdist without XLA.
    for peer, ours in (
        ("horovod", "tfdist-mpi-graph"),
        ("jax", "tfdist-mpi"),
        ("ddp", "tfdist-mpi"),
    ):
        yield (
            f"fit.{peer}",
            span(
                median(per_round(sides[peer]["epochs_s"], sides[ours]["epochs_s"]))
                for sides in models
            ),
        )


def all_reduce() -> Figures:
    large = stored("allreduce")
    small = stored("small_steps")
    layout = "2 hosts, 1 Gbit/s"
    yield "allreduce.size", f"{large['gradient_bytes'] / 1e6:.1f}"
    yield "allreduce.bound", f"{1000 * large['bounds_s'][layout]:.0f}"
    for key, sides in (("peers", ("horovod", "ddp")), ("sent", ("tfdist-mpi",))):
        yield (
            f"allreduce.{key}",
            f"{mean(median(large['found'][layout][side]['sent_bytes']) for side in sides) / 1e6:.0f}",
        )
    yield "small_steps.horovod", span(small["times_ms"]["horovod"], ".1f")
    for key, side in (("keras", "keras"), ("twice", "keras-twice"), ("mirrored", "mirrored")):
        yield f"small_steps.{key}", f"{small['medians_ms'][side]:.2f}"
    for backend in ("mpi", "horovod"):
        yield f"idle.{backend}", f"{stored('idle')['found'][f'tfdist-{backend}']['idle_ms']:.0f}"


def step_overhead() -> Figures:
    plain = stored("overhead")["times_ms"]
    callbacks = stored("callbacks_cost")["step_ms"]
    for name, ratios in (
        ("overhead", per_round(plain["strategy"], plain["plain"])),
        ("callbacks_cost", per_round(callbacks["callbacks"], callbacks["none"])),
    ):
        yield f"{name}.ratio", f"{median(ratios):.2f}"
        yield f"{name}.range", span(ratios)
    yield "callbacks_cost.step", f"{median(callbacks['none']):.0f}"
    yield (
        "devices.default",
        ratio(stored("devices")["times_s"], "MirroredStrategy", "HierarchicalStrategy", ".1f"),
    )
    yield (
        "devices.one",
        ratio(stored("devices")["times_s"], "HierarchicalStrategy", "ReductionToOneDevice"),
    )
    for key in ("gain", "ratio"):
        yield f"overlap.{key}", f"{stored('overlap')[key]:.2f}"
    networks = stored("backward")["networks"].values()
    yield (
        "backward.change",
        span((100 * (each["measured"] / each["planned"] - 1) for each in networks), "+.0f"),
    )
    for key, ranks, field in (
        ("few", "2", "rounds"),
        ("many", "64", "rounds"),
        ("bytes", "64", "sent_bytes"),
    ):
        yield f"barrier.{key}", f"{stored('barrier')[ranks][field]:.0f}"
    for name in ("LARS", "DGC"):
        yield (
            f"optimizer_steps.{name.lower()}",
            ratio(stored("optimizer_steps")["times_s"], name, "SGD"),
        )
    yield "layerwise.kfac", ratio(stored("layerwise")["K-FAC"]["steps_s"], "K-FAC", "SGD")
    losses = {loss: stored("custom_step")[loss] for loss in ("mean", "sum")}
    for loss, case in losses.items():
        yield f"custom_step.{loss}", f"{median(case['ratios']):.2f}"
        yield f"custom_step.{loss}_quartiles", span(quantiles(case["ratios"]))
    tracing_s = mean(
        case["first_epoch_s"]["auto"] - case["first_epoch_s"][loss] for loss, case in losses.items()
    )
    yield "custom_step.tracing", f"{tracing_s:.1f}"
    chains = stored("input")["chains"]
    yield "input.two", span(chain["2"]["ratio"] for chain in chains.values())
    yield (
        "input.four",
        span((chain["4"]["ratio"] for name, chain in chains.items() if "sleep" in name), ".1f"),
    )
    yield "input.jpeg", f"{chains['shuffle, JPEG']['4']['ratio']:.1f}"
    # Percent of a 20 ms step.
    yield "input.checks", f"{100 * max(stored('input')['marks_ms'].values()) / 20:.2f}"


def slow_networks() -> Figures:
    yield "sync_bytes.bytes", ratio(stored("sync_bytes")["MB"], "every step", "DiLoCo(50)", ".0f")
    yield (
        "sync_bytes.speedup",
        ratio(stored("sync_bytes")["seconds"], "every step", "DiLoCo(50)", ".1f"),
    )
    for key, case in (("random", "each slow at random"), ("always", "one always slower")):
        yield (
            f"stragglers.{key}",
            ratio(stored("stragglers")["steps_per_s"][case], "BoundedStaleness(3)", "every step"),
        )


def fault_tolerance() -> Figures:
    parts = stored("preemption")["parts"]
    launchers = [part["stops"] for part in parts.values() if "stops" in part]
    yield "preemption.stops", str(min(map(len, launchers)))
    yield "preemption.exit", f"{max(stop['exit_s'] for stops in launchers for stop in stops):.1f}"
    ranks = zip(
        *(parts["malformed"][when]["resident_mb"] for when in ("before", "after")), strict=True
    )
    yield "preemption.memory", f"{max(after - before for before, after in ranks):.1f}"
    yield (
        "checkpoint.survived",
        str(min(fault["survived"] for fault in stored("checkpoint")["faults"].values())),
    )
    elastic = stored("elastic")
    engines = stored("elastic_engines")
    yield "elastic.pause", span(event["pause_s"] for event in elastic["events"])
    yield "elastic.join", span((event["join_s"] for event in elastic["events"]), ".1f")
    for name, cost in elastic["cost"].items():
        yield f"elastic.{name.lower()}", f"{cost:.2f}"
    for backend in ("tensorflow", "mpi", "horovod"):
        yield f"elastic_engines.{backend}", f"{engines['pause_s'][backend]:.2f}"
    yield "elastic_engines.peer", f"{engines['pause_s']['Horovod elastic']:.1f}"
    yield "elastic_engines.timeout", f"{engines['pause_s']['Horovod elastic, 5 s']:.2f}"
    yield "elastic_engines.plan", f"{engines['plan_ms']['1024']:.1f}"
    mixed, full = (stored("elastic_sharding")[case] for case in ("mixed_float16, XLA", "float32"))
    yield "elastic_sharding.pause", f"{mixed['next_step_s']:.2f}"
    yield "elastic_sharding.size", f"{mixed['model_mb']:.0f}"
    yield "elastic_sharding.runs", str(len(mixed["runs"]))
    for key, case in (("mixed", mixed), ("float32", full)):
        yield (
            f"elastic_sharding.{key}",
            scientific(max(run["largest_difference"] for run in case["runs"])),
        )
    members = stored("members")["pauses_s"]
    yield (
        "members.leader",
        span((s for case in members.values() for s in case["the leader is killed"]), ".1f"),
    )
    three, five = (members[f"{size} members"]["a minority is cut off"] for size in (3, 5))
    yield "members.three", f"{median(three):.1f}"
    yield "members.five", f"{median(five):.1f}"
    yield "members.fast", span((s for s in three if s <= mean(three)), ".1f")
    yield "members.slow", span((s for s in three if s >= mean(three)), ".1f")


def sharding() -> Figures:
    cases = stored("memory")["cases"]
    limited = cases["limit, 24 x 2048, adam, shard_weights, 4 ranks"]
    plain, ours = (cases[f"startup, 2000000 x 64, {side}"] for side in ("plain Keras", "2 ranks"))
    yield "memory.weights", f"{limited['weights_mb']:,}"
    yield "memory.limit", f"{limited['limit_mb']:,}"
    yield "memory.table", f"{plain['weights_mb']:,}"
    yield "memory.added", f"{ours['highest_mb'] - plain['highest_mb']:,}"
    yield "memory.plain", f"{plain['highest_mb']:,}"
    for key, case in (("start", ours), ("plain_start", plain)):
        yield f"memory.{key}", f"{case['seconds']['until the first step ends']:.1f}"
    for name in ("Muon", "Adam"):
        yield (
            f"layerwise.{name.lower()}",
            ratio(stored("layerwise")[name]["steps_s"], "sharded", "plain"),
        )
    for key, unit in (("time", "seconds"), ("traffic", "MB")):
        yield f"sharded_hosts.{key}", ratio(stored("sharded_hosts")[unit], "sharded", "plain")


def pipelines() -> Figures:
    yield "pipeline_balance.share", f"{100 * stored('pipeline_balance')['heaviest_share']:.0f}"
    local = stored("pipeline")
    hosts = stored("pipeline_hosts")
    yield "pipeline.spectrain", f"{local['ratios']['spectrain']:.2f}"
    for name in ("gpipe", "1f1b"):
        yield f"pipeline.{name}", f"{local['batch_512']['ratios'][name]:.2f}"
    memory = local["memory_of_4_stages"]
    yield "pipeline.weights", f"{memory['stale']['weight_bytes'] / 2**20:.0f}"
    yield "pipeline.stashed", f"{memory['stash']['waiting_bytes'] / 2**20:.0f}"
    for name in ("stash", "spectrain"):
        yield (
            f"pipeline.{name}_peak",
            f"{(memory[name]['peak_bytes'] - memory['stale']['peak_bytes']) / 2**20:.0f}",
        )
    yield "pipeline_hosts.step", f"{median(hosts['pipeline_s']):.2f}"
    yield "pipeline_hosts.one", f"{median(hosts['one_s']):.2f}"
    yield "pipeline_hosts.apart", scientific(hosts["apart"])
    for name, profile in stored("pipeline_depth")["results"]["speed"]["wide"]["profile"].items():
        yield f"pipeline_depth.{name}_cores", f"{profile['cpu_ms'] / profile['step_ms']:.2f}"
        yield f"pipeline_depth.{name}_cpu", f"{profile['cpu_ms']:.0f}"


def cost_model() -> Figures:
    rows = stored("cost_model")["rows"]
    hosts = stored("pipeline_hosts")
    yield "cost_model.large", span(row["ratio"] for row in rows if row["size_bytes"] >= 10**7)
    yield "cost_model.small", span(row["ratio"] for row in rows if row["size_bytes"] == 10**6)
    yield (
        "pipeline_hosts.error",
        f"{100 * (1 - hosts['predicted_s'] / median(hosts['pipeline_s'])):.0f}",
    )
    case = "train, 10 x 1280, rmsprop at batch 2048 ({}), replicated, 2 ranks"
    arrays, repeated = (
        stored("memory")["cases"][case.format(data)] for data in ("arrays", "repeated")
    )
    yield "memory.array", f"{arrays['x_mb']:,}"
    yield "memory.input", f"{arrays['highest_mb'] - repeated['highest_mb']:,}"
    found = stored("advice")["found"]
    groups = {
        "bf16": "codecs",
        "fp16": "codecs",
        "powersgd": "codecs",
        "int8": "int8",
        "local+int8": "local",
    }
    errors: dict[str, list[float]] = {}
    for each in found.values():
        for setting, ms in each["measured_ms"].items():
            errors.setdefault(groups.get(setting, "others"), []).append(
                100 * (each["predicted_ms"][setting] / ms - 1)
            )
    for group, percents in errors.items():
        yield f"advice.{group}", span([round(each) for each in percents], "+.0f")
    yield "advice.rounds", str(min(len(each["times_ms"]["default"]) for each in found.values()))
    for setting in ("default", "int8"):
        yield (
            f"advice.{setting}_step",
            f"{found['tapered, 2000 Mbit/s']['measured_ms'][setting]:.0f}",
        )


SECTIONS = (
    readme,
    all_reduce,
    step_overhead,
    slow_networks,
    fault_tolerance,
    sharding,
    pipelines,
    cost_model,
)

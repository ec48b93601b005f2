"""The reports of `tfdist plan`: each has a table and remarks, and numbers for `--json`."""

import pathlib
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from rich.table import Column, Table

from tfdist.cli.sources.network import NetworkEstimate
from tfdist.errors import InvalidArgumentError
from tfdist.plans.advice import (
    advise,
    CHANGES,
    Compression,
    COPY_PASSES,
    DGC,
    EXCHANGE_S,
    Job,
    predict_settings,
    Setting,
    SYNC_POLICIES,
)
from tfdist.plans.algorithms import predict_s
from tfdist.plans.cost import Link, Network
from tfdist.plans.doubling import doubling_s
from tfdist.plans.failures import Failures
from tfdist.plans.waiting import mean_step_s

_POLICIES = {
    "every step": {},
    **{
        write.removeprefix("sync=tfdist.sync."): policy
        for write, (policy, _) in SYNC_POLICIES.items()
    },
}
Times = dict[int, dict[str, float]]  # seconds, by number of devices and algorithm
_MAX_SLOWDOWN = 10.0
_ADVICE = (
    "Predicted. ms: per step. MB sent: per host. GB: per host, without activations.\n"
    "likely: if compute and transfer are off by 1.15 x, overheads by 1.5 x, and a round of local "
    "steps by 0.06 s\n"
    "changes gradients: they are rounded or delayed\n"
    "changes weights: they differ from single-process training\n"
    "Best is the setting that changes least, among those within 10 % of the fastest.\n"
    "Combinations are shown if they are best; --json has all."
)


class Report(NamedTuple):
    """One report; `--json` prints its numbers and remarks."""

    numbers: object
    table: Table
    remarks: Sequence[str] = ()


def predict_all_reduce(
    bucket_bytes: Sequence[int], network: Network, ranks_per_host: int, max_ranks: int
) -> Times:
    """Returns the predicted seconds to all-reduce all buckets in sequence."""
    results = {}
    for ranks in _powers(2, max_ranks):
        hosts = [
            range(first, min(first + ranks_per_host, ranks))
            for first in range(0, ranks, ranks_per_host)
        ]
        times = [predict_s(hosts, size, network) for size in bucket_bytes]
        results[ranks] = {name: sum(time_s[name] for time_s in times) for name in times[0]}
    return results


def all_reduce(reduce_s: Times, network: Network, ranks_per_host: int, about: str) -> Report:
    """Reports the all-reduce times, and the step time above which a second host pays off."""
    names = list(dict.fromkeys(name for times_s in reduce_s.values() for name in times_s))
    links = f"{_link('inside', network.inside)}; {_link('across', network.across)}"
    caption = f"{links}; adds {network.add_bytes_per_s / 1e6:.0f} MB/s. *: the fastest."
    table = _table(
        f"{about}; predicted ms", caption, "devices", *(name.replace("_", " ") for name in names)
    )
    table.pad_edge = False  # or 80 columns cut a name
    for ranks, times_s in reduce_s.items():
        cells = {}
        for name, time_s in times_s.items():
            cells[name] = format_ms(time_s)
            if time_s == min(times_s.values()):
                cells[name] = f"[bold green]{cells[name]} *[/]"
        table.add_row(str(ranks), *(cells.get(name, "-") for name in names))
    largest = max(reduce_s)
    remarks = [
        f"The barrier of {largest} devices takes "
        f"{1000 * doubling_s(largest, ranks_per_host, network):.3g} ms per step."
    ]
    # Each of two hosts computes half of the batch, and the all-reduce overlaps.
    times_s = reduce_s.get(2 * ranks_per_host, {})
    if times_s:
        remarks.insert(
            0,
            "Two hosts are faster than one if a step on one takes over "
            f"{format_ms(min(times_s.values()))} ms.",
        )
    return Report(reduce_s, table, remarks)


def _link(name: str, link: Link) -> str:
    return f"{name} hosts: {1e6 * link.latency_s:.0f} us, {link.bytes_per_s / 1e6:.0f} MB/s"


def failures(
    mtbf_h: float, checkpoint_s: float, restart_s: float, pause_s: float, max_ranks: int
) -> Report:
    """Reports the cost of failures, from 4 ranks on; slowdowns are capped at 10."""
    names = (
        "ranks",
        "failures per day",
        "checkpoint every",
        "overhead *",
        "if hourly *",
        "with --min-np *",
    )
    title = "Cost of failures, with CheckpointAndResume or --min-np"
    results = {}
    table = _table(title, "* relative to training without failures.", *names)
    for ranks in _powers(4, max_ranks):
        cost = Failures(ranks, 3600 * mtbf_h, checkpoint_s, restart_s)
        slowdowns = {
            "slowdown": cost.slowdown(cost.interval_s),
            "slowdown_hourly": cost.slowdown(3600),
            "slowdown_in_place": cost.slowdown_in_place(pause_s),
        }
        slowdowns = {name: min(slowdown, _MAX_SLOWDOWN) for name, slowdown in slowdowns.items()}
        results[ranks] = {
            "failures_a_day": 86400 / cost.job_mtbf_s,
            "interval_s": cost.interval_s,
            **slowdowns,
        }
        overheads = [
            f"{100 * (factor - 1):.3g} %" if factor < _MAX_SLOWDOWN else f"over {_MAX_SLOWDOWN:g} x"
            for factor in slowdowns.values()
        ]
        table.add_row(
            str(ranks),
            f"{86400 / cost.job_mtbf_s:.2g}",
            f"{cost.interval_s / 60:.3g} min",
            *overheads,
        )
    return Report(results, table)


def sync_policies(gradient_bytes: int, reduce_s: Times, step_s: float, spread_s: float) -> Report:
    """Reports the step time and the bytes that a rank sends under each sync policy."""
    title = (
        f"Steps of {1000 * step_s:.4g} ms +/- {1000 * spread_s:.4g} ms, by sync policy; ms (MB "
        "sent)"
    )
    caption = "With the fastest all-reduce; under 'every step' it overlaps with the backward pass."
    results = {}
    table = _table(title, caption, "devices", *_POLICIES)
    for ranks, times_s in reduce_s.items():
        by_policy = {}
        cells = []
        for name, policy in _POLICIES.items():
            time_s = mean_step_s(ranks, step_s, spread_s, min(times_s.values()), **policy)
            sent_bytes = 2 * gradient_bytes * (ranks - 1) / ranks / policy.get("every_steps", 1)
            by_policy[name] = {"step_s": time_s, "sent_bytes": sent_bytes}
            cells.append(f"{1000 * time_s:.4g} ({sent_bytes / 1e6:.3g})")
        results[ranks] = by_policy
        table.add_row(str(ranks), *cells)
    return Report(results, table)


def advice(
    job: Job,
    compressions: Mapping[str, Compression],
    estimate: NetworkEstimate,
    memory_bytes: float | None,
    *,
    is_update_measured: bool,
) -> Report:
    """Compares all settings, and recommends one."""
    from tfdist.cluster.devices import known_devices  # it starts TensorFlow

    has_gpus = bool(known_devices("GPU"))
    exchange_s = EXCHANGE_S if estimate.exchange_s is None else estimate.exchange_s
    update_s, update_remark = _usable_update(job, is_measured=is_update_measured, has_gpus=has_gpus)
    job = job._replace(
        update_s=update_s,
        exchange_s=exchange_s,
        copy_s=0 if has_gpus else COPY_PASSES / estimate.network.add_bytes_per_s,
    )
    compressions = {
        name: codec for name, codec in compressions.items() if name != "none" or not has_gpus
    }
    settings = predict_settings(job, estimate.network, compressions)
    # bf16 sends as little, and needs no loss scaling.
    safe = [setting for setting in settings if "fp16" not in setting.write]
    best = []
    for changes in range(len(CHANGES)):
        allowed = [setting for setting in safe if setting.changes <= changes]
        best.append(advise(allowed, memory_bytes))
    shown = [setting for setting in settings if ", " not in setting.write or setting in best]
    advised = best[-1]

    results = {
        "settings": [setting._asdict() for setting in settings],
        "advised": advised.write if advised else None,
        "job": job._asdict(),
        "compressions": {name: codec._asdict() for name, codec in compressions.items()},
    }
    basis = "Codecs were timed on this machine's CPUs"
    if has_gpus:
        basis += "; on GPUs they may be far below the range"
    basis += f". An overhead of {format_ms(exchange_s)} ms per exchange "
    if estimate.exchange_s is None:
        basis += "is assumed: run this in a job, without --network, to measure it."
    else:
        basis += "was measured."
    table = _settings_table(job, shown)
    return Report(results, table, [basis, update_remark, *_recommend(shown, best, memory_bytes)])


def _usable_update(job: Job, *, is_measured: bool, has_gpus: bool) -> tuple[float, str]:
    """Returns the seconds of the optimizer's update to use in predictions, and a remark on them.

    The time is 0 if it was measured on CPUs but the job has GPUs, or if the measurement exceeds the
    step time.
    """
    remark = f"The optimizer's update takes {format_ms(job.update_s)} ms"
    if is_measured:
        remark += f" ({'Adam' if job.slots >= 2 else 'SGD'} on this machine's CPUs, without XLA)"
        if has_gpus or job.update_s >= job.step_s:
            reason = "says nothing about GPUs" if has_gpus else "exceeds --step-s"
            return 0.0, f"{remark}, which {reason}. Pass --update-s to see what sharding it saves."
    remark += f", {job.update_s / job.step_s:.0%} of the step; shard_optimizer divides it."
    if is_measured:
        remark += " If you train otherwise, pass --update-s."
    return job.update_s, remark


def _settings_table(job: Job, settings: Sequence[Setting]) -> Table:
    step = f"{format_ms(job.step_s)} ms +/- {format_ms(job.spread_s)}"
    title = f"hosts: {job.hosts}, ranks per host: {job.ranks_per_host}, step of one rank: {step}"
    table = _table(
        title,
        _ADVICE,
        Column("setting", no_wrap=True),
        "ms",
        "likely",
        "MB sent",
        "GB",
        Column("changes"),
    )
    table.box = None
    table.pad_edge = False
    for setting in settings:
        low = setting.low_s / setting.step_s - 1
        high = setting.high_s / setting.step_s - 1
        name = re.sub(r"\w+=tfdist\.\w+\.", "", setting.write).replace(", ", ",\n  ") or "default"
        table.add_row(
            name,
            format_ms(setting.step_s),
            f"{low:+.0%} {high:+.0%}",
            f"{setting.sent_bytes / 1e6:.3g}",
            f"{setting.memory_bytes / 1e9:.3g}",
            CHANGES[setting.changes],
        )
    return table


def _recommend(
    settings: Sequence[Setting], best: Sequence[Setting | None], memory_bytes: float | None
) -> Iterator[str]:
    """Yields the recommendation and milder alternatives, given the `best` for each of `CHANGES`."""
    advised = best[-1]
    if advised is None:
        yield (
            "Nothing fits into this memory: use a smaller model, an optimizer with less state, "
            "or more hosts."
        )
        return
    large = [
        setting.write or "default"
        for setting in settings
        if memory_bytes and setting.memory_bytes > memory_bytes
    ]
    if large:
        yield f"Too large for {(memory_bytes or 0) / 1e9:g} GB per host: {', '.join(large)}."
    has_compression = any("compression" in setting.write for setting in settings)
    has_powersgd = any("powersgd" in setting.write for setting in settings)
    if has_compression and not has_powersgd:
        yield "PowerSGD is left out: it compresses matrices, and a list of sizes has none."
    if any(setting.write == DGC for setting in settings):
        yield "DGC replaces your optimizer with momentum SGD. Its figures hold after its warm-up."
    yield f"Best: {_describe(advised)}."
    if advised.write and advised.step_s < settings[0].step_s and advised.high_s > settings[0].low_s:
        yield "Its lead over the default is within the error: time an epoch of each."
    for changes in reversed(range(advised.changes)):
        milder = best[changes]
        if milder is not None and milder.changes == changes:
            yield f"Without changing {CHANGES[changes + 1]}: {_describe(milder)}."


def _describe(setting: Setting) -> str:
    call = "model.compile" if setting.write == DGC else "tfdist.distribute"
    if "=" in setting.write:
        what = f"{call}({setting.write})"
    else:
        what = setting.write or "the default settings"
    return (
        f"{what}, {format_ms(setting.step_s)} ms per step ({format_ms(setting.low_s)} to "
        f"{format_ms(setting.high_s)})"
    )


def layouts(
    model: str,
    batch_size: int,
    hosts: int,
    ranks_per_host: int,
    network: Network,
    step_s: float | None,
) -> Report:
    """Compares the ways to divide the ranks into pipelines, by timing the model's layers."""
    from tfdist.cli.sources.gradients import load_model
    from tfdist.cli.sources.layers import measure_layers  # it starts TensorFlow
    from tfdist.cluster.devices import known_devices
    from tfdist.pipeline.layouts import predict_layouts

    profile = measure_layers(load_model(model))
    if step_s is not None:
        profile = profile.with_step(batch_size, step_s)
    results = predict_layouts(
        profile, batch_size, hosts, ranks_per_host, network, share_cores=not known_devices("GPU")
    )
    if not results:
        message = (
            "Each pipeline needs at least one sample of a batch: raise --batch-size, or lower "
            "--hosts."
        )
        raise InvalidArgumentError(message, batch_size=batch_size, ranks=hosts * ranks_per_host)
    title = f"hosts: {hosts}, ranks per host: {ranks_per_host}, batch size: {batch_size}"
    names = ("pipelines", "stages", "micro-batches", "ms per step", "GB")
    table = _table(title, "Predicted. GB: the weights of the largest stage.", *names)
    for layout in results:
        numbers = map(str, (layout.pipelines, layout.stages, layout.microbatches))
        table.add_row(*numbers, format_ms(layout.step_s), f"{layout.weight_bytes / 1e9:.3g}")
    best = min(results, key=lambda layout: layout.step_s)
    remark = (
        f"Best: tfdist.HierarchicalStrategy(pipelined={best.stages}) and PipelineModel(model, "
        f"schedule='1f1b', microbatches={best.microbatches}), {format_ms(best.step_s)} ms per "
        "step."
    )
    if best.stages == 1:
        remark = "Best: no pipeline. Use one if the model does not fit into a device."
    return Report([layout._asdict() for layout in results], table, [remark])


def draw(reduce_s: Times, model: str, path: pathlib.Path) -> None:
    """Plots the all-reduce times."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 4.5), layout="constrained")
    panel = figure.subplots()
    for name in dict.fromkeys(name for times_s in reduce_s.values() for name in times_s):
        points = [(ranks, times_s[name]) for ranks, times_s in reduce_s.items() if name in times_s]
        panel.plot(*zip(*points, strict=True), marker="o", markersize=3, label=name)
    panel.set(
        yscale="log",
        xlabel="devices",
        ylabel="predicted time, s",
        title=f"Gradient all-reduce of {model}",
    )
    panel.title.set_parse_math(False)
    panel.set_xscale("log", base=2)
    panel.legend()
    figure.savefig(path, dpi=120)


def _table(title: str, caption: str, *columns: str | Column) -> Table:
    headers = [
        Column(column, justify="right") if isinstance(column, str) else column for column in columns
    ]
    return Table(*headers, title=title, caption=caption, caption_justify="left")


def _powers(base: int, largest: int) -> list[int]:
    return [
        base**exponent for exponent in range(1, largest.bit_length()) if base**exponent <= largest
    ]


def format_ms(time_s: float) -> str:
    """Formats seconds as milliseconds, with four digits or as an integer.

    Example:
        >>> format_ms(0.0123456), format_ms(12.34567)
        ('12.35', '12,346')
    """
    time_ms = 1000 * time_s
    return f"{time_ms:.4g}" if time_ms < 1000 else f"{time_ms:,.0f}"

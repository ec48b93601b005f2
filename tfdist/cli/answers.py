"""What `tfdist plan` answers: each question by a table and sentences for people, and by numbers for programs."""

import pathlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import rich.console
import typer
from rich.table import Column, Table

from tfdist.plans.advice import advise, CHANGES, Job, LESS_OFTEN, predict_settings, Setting
from tfdist.plans.choice import predict_s
from tfdist.plans.cost import Link, Network
from tfdist.plans.doubling import doubling_s
from tfdist.plans.failures import Failures
from tfdist.plans.waiting import mean_step_s

_WAYS = {"every step": {}, **{write.removeprefix("sync=tfdist.sync."): way for write, (way, _) in LESS_OFTEN.items()}}
_TOO_LONG = 10.0
_ADVICE = """Predicted. ms: a step. MB sent: by a host. GB: on a host, and a step's activations on top.
gradients: rounded, or sent later
weights: not those that one process would have
The best is what changes least, of those that take at most 10 % longer than the fastest."""


class Answer(NamedTuple):
    """The answer to one question; `--json` prints its numbers and its remarks."""

    numbers: Any
    table: Table
    remarks: Sequence[str] = ()

    def show(self) -> None:
        """Prints it for people."""
        rich.console.Console().print(self.table)
        for remark in self.remarks:
            typer.echo(remark)


def sum_times(bucket_bytes: Sequence[int], network: Network, ranks_per_host: int, max_ranks: int) -> dict[int, dict[str, float]]:
    """The predicted seconds to sum all buckets, one after the other, by number of devices and algorithm."""
    found = {}
    for ranks in _powers(2, max_ranks):
        hosts = [range(first, min(first + ranks_per_host, ranks)) for first in range(0, ranks, ranks_per_host)]
        times = [predict_s(hosts, size, network) for size in bucket_bytes]
        found[ranks] = {name: sum(time_s[name] for time_s in times) for name in times[0]}
    return found


def sums(sums_s: Mapping[int, Mapping[str, float]], network: Network, ranks_per_host: int, about: str) -> Answer:
    """What `sum_times` has found, and from when on a second host pays."""
    names = list(dict.fromkeys(name for times_s in sums_s.values() for name in times_s))
    links = f"{_link('inside', network.inside)}; {_link('across', network.across)}"
    caption = f"{links}; adds {network.add_bytes_per_s / 1e6:.0f} MB/s. *: the fastest."
    table = _table(f"{about}; predicted ms", caption, "devices", *(name.replace("_", " ") for name in names))
    for ranks, times_s in sums_s.items():
        cells = {name: tell_ms(time_s) for name, time_s in times_s.items()}
        cells |= {name: f"[bold green]{cells[name]} *[/]" for name in cells if times_s[name] == min(times_s.values())}
        table.add_row(str(ranks), *(cells.get(name, "-") for name in names))
    largest = max(sums_s)
    remarks = [f"Before a step, {largest} devices meet for {1000 * doubling_s(largest, ranks_per_host, network):.3g} ms."]
    if times_s := sums_s.get(2 * ranks_per_host, {}):  # each has half of the batch, and its sum travels while they compute
        remarks.insert(
            0, f"Two hosts are faster than one where a step on one takes longer than {tell_ms(min(times_s.values()))} ms."
        )
    return Answer(sums_s, table, remarks)


def _link(name: str, link: Link) -> str:
    return f"{name} hosts: {1e6 * link.latency_s:.0f} us, {link.bytes_per_s / 1e6:.0f} MB/s"


def failures(mtbf_h: float, checkpoint_s: float, restart_s: float, pause_s: float, max_ranks: int) -> Answer:
    """What failures cost, by number of ranks from 4 on; what takes 10 times as long, or more, counts 10."""
    names = ("ranks", "failures a day", "a file every", "more time *", "with one an hour *", "with --min-np *")
    title = "What failures cost, with CheckpointAndResume or --min-np"
    found, table = {}, _table(title, "* of the time that training takes without them.", *names)
    for ranks in _powers(4, max_ranks):
        cost = Failures(ranks, 3600 * mtbf_h, checkpoint_s, restart_s)
        slowdowns = {
            "slowdown": cost.slowdown(cost.interval_s),
            "slowdown_hourly": cost.slowdown(3600),
            "slowdown_in_place": cost.slowdown_in_place(pause_s),
        }
        slowdowns = {name: min(slowdown, _TOO_LONG) for name, slowdown in slowdowns.items()}
        found[ranks] = {"failures_a_day": 86400 / cost.job_mtbf_s, "interval_s": cost.interval_s, **slowdowns}
        more = [f"{100 * (each - 1):.3g} %" if each < _TOO_LONG else f"over {_TOO_LONG:g} x" for each in slowdowns.values()]
        table.add_row(str(ranks), f"{86400 / cost.job_mtbf_s:.2g}", f"{cost.interval_s / 60:.3g} min", *more)
    return Answer(found, table)


def waiting(gradient_bytes: int, sums_s: Mapping[int, Mapping[str, float]], step_s: float, spread_s: float) -> Answer:
    """How long a step takes, and what a rank sends for it, if ranks exchange less often or do not wait."""
    title = f"Steps of {1000 * step_s:.4g} ms, give or take {1000 * spread_s:.4g} ms, with the others; ms (MB sent)"
    caption = "By the fastest all-reduce; the sum of every step travels beside the backward pass."
    found, table = {}, _table(title, caption, "devices", *_WAYS)
    for ranks, times_s in sums_s.items():
        found[ranks] = {
            name: {
                "step_s": mean_step_s(ranks, step_s, spread_s, min(times_s.values()), **way),
                "sent_bytes": 2 * gradient_bytes * (ranks - 1) / ranks / way.get("every_steps", 1),
            }
            for name, way in _WAYS.items()
        }
        table.add_row(str(ranks), *(f"{1000 * way['step_s']:.4g} ({way['sent_bytes'] / 1e6:.3g})" for way in found[ranks].values()))
    return Answer(found, table)


def advice(job: Job, shapes: Sequence[Sequence[int]], network: Network, memory_bytes: float | None) -> Answer:
    """Which setting to take for a model whose gradients have these shapes, beside all others."""
    from tfdist.cli.sources.costs import measure_compressions  # it starts TensorFlow

    settings = predict_settings(job, network, measure_compressions(shapes, job.ranks_per_host))
    step = f"{tell_ms(job.step_s)} ms, give or take {tell_ms(job.spread_s)}"
    title = f"hosts: {job.hosts}, ranks a host: {job.ranks_per_host}, a step of one: {step}"
    table = _table(title, _ADVICE, Column("setting", no_wrap=True), "ms", "MB sent", "GB", Column("changes", no_wrap=True))
    for each in settings:
        numbers = tell_ms(each.step_s), f"{each.sent_bytes / 1e6:.3g}", f"{each.memory_bytes / 1e9:.3g}"
        table.add_row(each.write or "as it is", *numbers, CHANGES[each.changes])
    advised = advise(settings, memory_bytes)
    found = {"settings": [each._asdict() for each in settings], "advised": advised and advised.write}
    return Answer(found, table, list(_advice_in_words(settings, advised, memory_bytes)))


def _advice_in_words(settings: Sequence[Setting], advised: Setting | None, memory_bytes: float | None) -> Iterator[str]:
    """The advice, and what to take instead of what changes too much."""
    if advised is None:
        yield "Nothing fits into this memory: take a smaller model, an optimizer that keeps less, or more hosts."
        return
    large = [each.write or "as it is" for each in settings if memory_bytes and each.memory_bytes > memory_bytes]
    if large:
        yield f"Too large for {(memory_bytes or 0) / 1e9:g} GB a host: {', '.join(large)}."
    if any("compression" in each.write for each in settings) and not any("powersgd" in each.write for each in settings):
        yield "PowerSGD is left out: it is for matrices, and a list of sizes has none."
    yield f"Best: {_describe(advised)}."
    for changes in reversed(range(advised.changes)):
        milder = advise([each for each in settings if each.changes <= changes], memory_bytes)
        if milder is not None and milder.changes == changes:
            yield f"If it must not change {CHANGES[changes + 1]}: {_describe(milder)}."


def _describe(setting: Setting) -> str:
    what = f"tfdist.distribute({setting.write})" if "=" in setting.write else setting.write or "leave it as it is"
    return f"{what}, {tell_ms(setting.step_s)} ms a step"


def layouts(model: str, batch_size: int, hosts: int, ranks_per_host: int, network: Network, step_s: float | None) -> Answer:
    """How to divide these ranks into pipelines; the model's layers are run for it."""
    from tfdist.cli.sources.gradients import load_model
    from tfdist.cli.sources.layers import measure_layers  # it starts TensorFlow
    from tfdist.cluster.devices import known_devices
    from tfdist.pipeline.layouts import predict_layouts

    profile = measure_layers(load_model(model))
    profile = profile if step_s is None else profile.with_step(batch_size, step_s)
    found = predict_layouts(profile, batch_size, hosts, ranks_per_host, network, share_cores=not known_devices("GPU"))
    if not found:
        raise ValueError(
            "A batch must have a row or more for each pipeline: choose a larger --batch-size, or fewer --hosts. Received: "
            f"a batch of {batch_size} rows, {hosts * ranks_per_host} ranks."
        )
    title = f"hosts: {hosts}, ranks a host: {ranks_per_host}, a batch of {batch_size}"
    names = ("pipelines", "stages", "micro-batches", "ms a step", "GB")
    table = _table(title, "Predicted. GB: the weights of the largest stage.", *names)
    for each in found:
        numbers = map(str, (each.pipelines, each.stages, each.microbatches))
        table.add_row(*numbers, tell_ms(each.step_s), f"{each.weight_bytes / 1e9:.3g}")
    best = min(found, key=lambda layout: layout.step_s)
    remark = (
        f"Best: tfdist.HierarchicalStrategy(pipelined={best.stages}) and PipelineModel(model, schedule='1f1b', "
        f"microbatches={best.microbatches}), {tell_ms(best.step_s)} ms a step."
    )
    if best.stages == 1:
        remark = "Best: no pipeline. Take one if the model does not fit into a device."
    return Answer([each._asdict() for each in found], table, [remark])


def draw(sums_s: Mapping[int, Mapping[str, float]], model: str, path: pathlib.Path) -> None:
    """Draws what `sum_times` has found."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 4.5), layout="constrained")
    panel = figure.subplots()
    for name in dict.fromkeys(name for times_s in sums_s.values() for name in times_s):
        points = [(ranks, times_s[name]) for ranks, times_s in sums_s.items() if name in times_s]
        panel.plot(*zip(*points, strict=True), marker="o", markersize=3, label=name)
    panel.set(xscale="log", yscale="log", xlabel="devices", ylabel="predicted time, s", title=f"Sum of the gradients of {model}")
    panel.set_xscale("log", base=2)
    panel.legend()
    figure.savefig(path, dpi=120)


def _table(title: str, caption: str, *columns: str | Column) -> Table:
    """Numbers stand to the right."""
    headers = [Column(each, justify="right") if isinstance(each, str) else each for each in columns]
    return Table(*headers, title=title, caption=caption, caption_justify="left")


def _powers(base: int, largest: int) -> list[int]:
    return [base**exponent for exponent in range(1, largest.bit_length()) if base**exponent <= largest]


def tell_ms(time_s: float) -> str:
    """Milliseconds in four digits, or whole ones.

    Example:
        >>> tell_ms(0.0123456), tell_ms(12.34567)
        ('12.35', '12,346')
    """
    time_ms = 1000 * time_s
    return f"{time_ms:.4g}" if time_ms < 1000 else f"{time_ms:,.0f}"

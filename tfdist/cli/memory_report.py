"""The report of `tfdist plan --memory`."""

import itertools
from collections.abc import Iterator, Sequence

from rich.table import Column, Table

from tfdist.cli.reports import Report
from tfdist.cli.sources.gradients import gradient_shapes
from tfdist.errors import InvalidArgumentError
from tfdist.pipeline.partition import partition
from tfdist.plans import memory
from tfdist.plans.memory import Estimate, Layer, Limits, Training, Weight, weights_of

_CLOSE = 0.8  # the estimate may be 15 % too low, and the input may hold more batches
_CAPTION = (
    "Estimated, without TensorFlow itself and your data; cheapest first.\n"
    "For NumPy arrays add twice their size: each rank holds them, and a copy as tensors.\n"
    "Peaks include building the model, and the end of fit, where shard_optimizer and pipelines "
    "gather the optimizer state."
)
_ROWS = ("weights", "gradients", "optimizer state", "activations", "buffers", "runtime")
_PEAKS = ("CPU: in epochs", "CPU: peak", "GPU: peak", "GPU: on host")


def read_layers(
    model: str, sequence_length: int | None, lora_rank: int | None
) -> tuple[list[Layer], list[str]]:
    """Returns the layers of a model, and remarks on what could not be counted."""
    if not model.endswith(".json"):
        from tfdist.cli.sources.tensors import trace_layers  # it starts TensorFlow

        return trace_layers(model, sequence_length, lora_rank)
    if sequence_length or lora_rank:
        raise InvalidArgumentError(
            "--sequence-length and --lora-rank need a model, not a list of sizes.", model=model
        )
    layers = [Layer([Weight((*shape, 1))], []) for shape in gradient_shapes(model)]
    return layers, ["Activations are left out: a list of sizes has none."]


def memory_report(job: Training, limits: Limits, max_ranks: int, remarks: Sequence[str]) -> Report:
    """Compares the memory of all options, and recommends the cheapest within the limits."""
    estimates = [*memory.estimate_options(job), *_pipeline(job)]
    best = limits.cheapest(estimates, job.ranks_per_host)
    larger = None if best else memory.fewest_hosts(job, limits, max_ranks)
    fits = [limits.usage(estimate, job.ranks_per_host) <= 1 for estimate in estimates]

    table = _table(job, estimates)
    if any(limits):
        table.add_row("fits", *("yes" if fit else "no" for fit in fits))

    options = [
        {**estimate._asdict(), "step_bytes": estimate.step_bytes._asdict(), "fits": fit}
        for estimate, fit in zip(estimates, fits, strict=True)
    ]
    fits_from = None
    if larger:
        hosts, estimate = larger
        fits_from = {"ranks": hosts * job.ranks_per_host, "write": estimate.write}
    numbers = {"options": options, "advised": best.write if best else None, "fits_from": fits_from}
    return Report(numbers, table, [*remarks, _verdict(job, limits, max_ranks, best, larger)])


def _table(job: Training, estimates: Sequence[Estimate]) -> Table:
    title = (
        f"MB per rank; hosts: {job.hosts}, ranks per host: {job.ranks_per_host}, batch size: "
        f"{job.batch_size}, slots: {job.slots}"
    )
    headers = [
        Column(estimate.write.replace("_", "_\n").replace("=", "\n=") or "default", justify="right")
        for estimate in estimates
    ]
    table = Table(
        "",
        *headers,
        title=title,
        caption=_CAPTION,
        caption_justify="left",
        box=None,
        pad_edge=False,
        min_width=72,
    )
    columns = [(*estimate.step_bytes, *estimate[2:]) for estimate in estimates]
    for name, *sizes in zip((*_ROWS, *_PEAKS), *columns, strict=True):
        table.add_row(
            name,
            *(f"{size / 1e6:,.0f}" for size in sizes),
            style="bold" if "peak" in name else None,
        )
    return table


def _verdict(
    job: Training,
    limits: Limits,
    max_ranks: int,
    best: Estimate | None,
    larger: tuple[int, Estimate] | None,
) -> str:
    """Recommends the `best` option, or else the `larger` number of hosts on which one fits."""
    where = "GPUs" if limits.device_bytes else "CPUs"
    if not any(limits):
        verdict = (
            "For a recommendation, pass the free --memory-gb of a host or --device-memory-gb of "
            "a GPU."
        )
    elif best:
        usage = limits.usage(best, job.ranks_per_host)
        verdict = (
            f"Cheapest that fits on {where}: {_describe(best)}, in {100 * usage:.0f} % of the "
            "memory."
        )
        if usage > _CLOSE:
            verdict += " That is within the error of the estimate."
    elif larger:
        verdict = (
            f"Nothing fits on {where}. With {larger[0] * job.ranks_per_host} or more ranks, "
            f"{_describe(larger[1])} would fit."
        )
    else:
        verdict = (
            f"Nothing fits on {where}, nor would sharding over {max(max_ranks, job.ranks)} ranks. "
            "Each rank builds the whole model on its host, and needs whole layers on its device: "
            "use fewer ranks per host, or a smaller model or batch."
        )
    return verdict


def _pipeline(job: Training) -> Iterator[Estimate]:
    """Estimates the longest pipeline that divides the ranks, if there is one.

    Each stage needs something to train, and each micro-batch a sample.
    """
    # The number of trainable layers before each possible cut.
    is_trainable = [any(weight.is_trainable for weight in layer.weights) for layer in job.layers]
    trained = [0, *itertools.accumulate(is_trainable)]
    stages = max(
        (count for count in range(2, trained[-1] + 1) if job.ranks % count == 0), default=0
    )
    if stages and job.batch_size >= job.ranks:
        sizes = [sum(weight.size_bytes for weight in weights_of([layer])) for layer in job.layers]
        yield memory.estimate_pipeline(
            job, partition(sizes, stages, lambda start, end: trained[end] > trained[start])
        )


def _describe(estimate: Estimate) -> str:
    if estimate.write.startswith("pipelined"):
        return (
            f"tfdist.HierarchicalStrategy({estimate.write}) and PipelineModel(model, "
            "schedule='gpipe', balance='parameters')"
        )
    return f"tfdist.distribute({estimate.write})"

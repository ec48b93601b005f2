"""`tfdist plan`: predicts the cost of all-reducing a model's gradients, and each rank's memory."""

import importlib.util
import json
import math
import os
import pathlib
from collections.abc import Mapping
from typing import Annotated

import rich.console
import typer

from tfdist.cli import reports
from tfdist.cli.memory_report import memory_report, read_layers
from tfdist.cli.sources.gradients import check_model, gradient_bytes, gradient_shapes
from tfdist.cli.sources.network import find_network, NetworkEstimate, read_network, write_network
from tfdist.cluster.launch import read_launch
from tfdist.comm.backends.communicator import create_communicator
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.errors import InvalidArgumentError
from tfdist.plans.advice import Job
from tfdist.plans.buckets import plan_gradients
from tfdist.plans.memory import Limits, Training, weights_of


def plan(
    model: Annotated[
        str,
        typer.Argument(
            help=(
                "A keras.applications model name, a .keras file, or a .json list of gradient "
                "sizes in bytes."
            )
        ),
    ],
    network: Annotated[
        pathlib.Path | None,
        typer.Option(help="A file from --save-network. Default: measure the network."),
    ] = None,
    gbit_per_s: Annotated[
        float | None,
        typer.Option(
            min=0.001,
            help="Bandwidth between hosts. Default: measured or from --network, otherwise 10.",
        ),
    ] = None,
    save_network: Annotated[
        pathlib.Path | None, typer.Option(help="Save the network measurements to this file.")
    ] = None,
    devices_per_host: Annotated[
        int, typer.Option(min=1, max=4096, help="Ranks per host in the predictions.")
    ] = 4,
    max_devices: Annotated[
        int, typer.Option(min=2, max=4096, help="Largest number of devices to predict for.")
    ] = 4096,
    mtbf_h: Annotated[
        float,
        typer.Option(
            min=0,
            help=(
                "Report the cost of failures for this mean time between failures per rank, in "
                "hours."
            ),
        ),
    ] = 0.0,
    checkpoint_s: Annotated[
        float, typer.Option(min=0.001, help="Seconds that training pauses for a checkpoint.")
    ] = 10.0,
    restart_s: Annotated[
        float, typer.Option(min=0, help="Seconds to restart from a checkpoint after a failure.")
    ] = 120.0,
    pause_s: Annotated[
        float, typer.Option(min=0, help="Seconds for an elastic job to recover from a failure.")
    ] = 2.0,
    sync: Annotated[
        bool, typer.Option(help="Also report the step time under each sync policy.")
    ] = False,
    step_s_option: Annotated[
        float | None,
        typer.Option(
            "--step-s", min=0.0001, help="Single-process step time, in seconds. Default: 0.1."
        ),
    ] = None,
    spread_s_option: Annotated[
        float | None,
        typer.Option(
            "--spread-s",
            min=0,
            help="Standard deviation of the step time. Default: --step-s / 10, at most 0.01.",
        ),
    ] = None,
    advised: Annotated[
        bool,
        typer.Option("--advise", help="Recommend strategy settings for a step time of --step-s."),
    ] = False,
    hosts: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=1024,
            help="Number of hosts, for --advise, --memory and --pipeline. Default: 2.",
        ),
    ] = None,
    memory_gb: Annotated[
        float | None,
        typer.Option(
            min=0.001, help="Free memory per host, for --advise and --memory. Default: no limit."
        ),
    ] = None,
    slots: Annotated[
        int | None,
        typer.Option(min=0, help="Optimizer state values per weight. Default: 2 (Adam)."),
    ] = None,
    update_s: Annotated[
        float | None,
        typer.Option(
            min=0,
            help="For --advise: the optimizer's part of --step-s. Default: measured on the CPU.",
        ),
    ] = None,
    pipeline: Annotated[
        bool, typer.Option(help="Report the step time of each pipeline layout instead.")
    ] = False,
    batch_size: Annotated[
        int, typer.Option(min=1, help="The global batch size, for --pipeline and --memory.")
    ] = 256,
    memory: Annotated[
        bool, typer.Option(help="Report the memory of a rank with each kind of sharding instead.")
    ] = False,
    device_memory_gb: Annotated[
        float | None,
        typer.Option(min=0.001, help="Free memory per GPU, for --memory. Default: no limit."),
    ] = None,
    sequence_length: Annotated[
        int | None, typer.Option(min=1, help="For --memory: the size of unknown input dimensions.")
    ] = None,
    lora_rank: Annotated[
        int | None, typer.Option(min=1, help="For --memory: enable LoRA on a KerasHub backbone.")
    ] = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print JSON, in seconds and bytes.")
    ] = False,
    plot: Annotated[
        pathlib.Path | None, typer.Option(help="Save a plot to this file (needs matplotlib).")
    ] = None,
) -> None:
    """Predict the time of each all-reduce algorithm for a model's gradients, or its memory.

    tfdist plan ResNet50

    Times are for 2 to 4,096 devices. The network is measured between the ranks of the job that runs
    the command: tfdist run -H a,b tfdist plan ResNet50.
    """
    os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "1")
    step_s = step_s_option or 0.1
    num_hosts = hosts or 2
    num_slots = 2 if slots is None else slots
    spread_s = min(0.01, step_s / 10) if spread_s_option is None else spread_s_option
    sections: dict[str, reports.Report] = {}
    try:
        check_model(model)
        _check_finite(
            gbit_per_s,
            mtbf_h,
            checkpoint_s,
            restart_s,
            pause_s,
            step_s,
            spread_s,
            memory_gb,
            device_memory_gb,
        )
        _check_output_paths(save_network, plot)
        _check_can_plot(plot)
        _check_update(update_s, step_s, advised=advised)
        if not memory:
            if not advised:
                _refuse_advice_options(None if pipeline else hosts, memory_gb, slots)
            _refuse_memory_options(device_memory_gb, sequence_length, lora_rank)

        if network:
            estimate = read_network(network, gbit_per_s)
        else:
            estimate = find_network(gbit_per_s)
        if advised:
            from tfdist.cli.sources import costs  # it starts TensorFlow

            control = create_communicator("local" if network else "auto").control
            if control.size > 1:
                estimate = estimate._replace(exchange_s=costs.measure_exchange(step_s))

        # Only rank 0 reads the model.
        shapes = []
        try:
            if memory and not estimate.rank:
                layers, caveats = read_layers(model, sequence_length, lora_rank)
                training = Training(layers, batch_size, num_slots, num_hosts, devices_per_host)
                limits = Limits(_to_bytes(memory_gb), _to_bytes(device_memory_gb))
                sections["memory"] = memory_report(training, limits, max_devices, caveats)
                shapes = [weight.shape for weight in weights_of(layers) if weight.is_trainable]
            if (not memory or model.endswith(".json")) and not estimate.rank:
                shapes = gradient_shapes(model)
        finally:  # the other ranks must not wait for a model that cannot be read
            if advised:
                shapes = _broadcast_shapes(shapes, control)

        sizes_bytes = gradient_bytes(shapes)
        bucket_bytes = _bucket_bytes(sizes_bytes)
        job = Job(bucket_bytes, num_hosts, devices_per_host, step_s, spread_s, num_slots)
        compressions = costs.measure_compressions(shapes, job, control) if advised else {}
        times_update = advised and update_s is None
        if times_update:
            update_s = costs.measure_update(shapes, num_slots, control)
        job = job._replace(update_s=update_s or 0.0)
        if estimate.rank:
            return
        if not shapes and not pipeline:
            raise InvalidArgumentError(
                "The model has no trainable weights: unfreeze some before saving it.", model=model
            )
        if pipeline:
            sections["layouts"] = reports.layouts(
                model, batch_size, num_hosts, devices_per_host, estimate.network, step_s_option
            )
    except (OSError, RuntimeError, ValueError) as error:
        raise typer.BadParameter(str(error)) from error

    if save_network is not None:
        write_network(estimate, save_network)
    if not (pipeline or memory) or sync or plot:  # for thousands of ranks it takes half a minute
        reduce_s = reports.predict_all_reduce(
            bucket_bytes, estimate.network, devices_per_host, max_devices
        )
        about = f"{model}: {len(sizes_bytes)} gradients, {sum(sizes_bytes) / 1e6:.3g} MB"
        sections["predicted_s"] = reports.all_reduce(
            reduce_s, estimate.network, devices_per_host, about
        )
    if mtbf_h and max_devices >= 4:  # the table starts there
        sections["restarts"] = reports.failures(
            mtbf_h, checkpoint_s, restart_s, pause_s, max_devices
        )
    if sync:
        sections["sync"] = reports.sync_policies(sum(sizes_bytes), reduce_s, step_s, spread_s)
    if advised:
        sections["advice"] = reports.advice(
            job, compressions, estimate, _to_bytes(memory_gb), is_update_measured=times_update
        )
    if plot is not None:
        reports.draw(reduce_s, model, plot)

    if as_json:
        _print_json(model, job, estimate, sections)
    else:
        _print_tables(sections, estimate.remark)


def _check_finite(*numbers: float | None) -> None:
    for number in numbers:
        if number is not None and not math.isfinite(number):
            raise InvalidArgumentError("Option values must be finite numbers.", value=number)


def _check_output_paths(*paths: pathlib.Path | None) -> None:
    launch = read_launch(os.environ)
    # Only rank 0 writes, so other hosts need not have the folder.
    if launch and launch.rank:
        return
    for path in paths:
        if path is not None and (path.is_dir() or not path.parent.is_dir()):
            raise InvalidArgumentError(
                "An output path must be a file in an existing directory.", path=str(path)
            )


def _check_can_plot(plot: pathlib.Path | None) -> None:
    if plot is not None and importlib.util.find_spec("matplotlib") is None:
        raise typer.BadParameter("--plot needs matplotlib: pip install 'tfdist[report]'.")


def _check_update(update_s: float | None, step_s: float, *, advised: bool) -> None:
    _check_finite(update_s)
    if not advised:
        _refuse_unused({"--update-s": update_s}, needed="--advise")
    if update_s is not None and update_s >= step_s:
        raise InvalidArgumentError(
            "--update-s must be less than --step-s, which includes it.",
            update_s=update_s,
            step_s=step_s,
        )


def _refuse_advice_options(hosts: int | None, memory_gb: float | None, slots: int | None) -> None:
    options = {"--hosts": hosts, "--memory-gb": memory_gb, "--slots": slots}
    _refuse_unused(options, needed="--memory or --advise")


def _refuse_memory_options(
    device_memory_gb: float | None, sequence_length: int | None, lora_rank: int | None
) -> None:
    options = {
        "--device-memory-gb": device_memory_gb,
        "--sequence-length": sequence_length,
        "--lora-rank": lora_rank,
    }
    _refuse_unused(options, needed="--memory")


def _refuse_unused(options: Mapping[str, object], needed: str) -> None:
    unused = [name for name, value in options.items() if value is not None]
    if unused:
        raise InvalidArgumentError(
            f"These options have no effect without {needed}.", options=unused
        )


def _broadcast_shapes(
    shapes: list[tuple[int, ...]], control: ControlPlane
) -> list[tuple[int, ...]]:
    """Returns the gradient shapes that rank 0 has read.

    This is a collective: every rank must call it.
    """
    encoded = control.broadcast_bytes(json.dumps(shapes).encode())
    return [tuple(shape) for shape in json.loads(encoded)]


def _bucket_bytes(sizes_bytes: list[int]) -> list[int]:
    """Returns the sizes of the buckets into which float32 gradients are fused."""
    buckets = plan_gradients(sizes_bytes, ["float32"] * len(sizes_bytes))
    return [sum(sizes_bytes[index] for index in bucket) for bucket in buckets]


def _to_bytes(size_gb: float | None) -> float | None:
    return None if size_gb is None else size_gb * 1e9


def _print_json(
    model: str, job: Job, estimate: NetworkEstimate, sections: Mapping[str, reports.Report]
) -> None:
    inputs = {
        "model": model,
        "gradient_bytes": job.weight_bytes,
        "devices_per_host": job.ranks_per_host,
        "hosts": job.hosts,
        "step_s": job.step_s,
        "network": estimate.network.to_dict(),
        "remark": estimate.remark,
    }
    numbers: dict[str, object] = {"predicted_s": {}, "restarts": {}, "sync": {}}
    remarks: list[str] = []
    for name, report in sections.items():
        numbers[name] = report.numbers
        remarks.extend(report.remarks)
    typer.echo(json.dumps({**inputs, **numbers, "said": remarks}, indent=1))


def _print_tables(sections: Mapping[str, reports.Report], network_remark: str) -> None:
    for report in sections.values():
        rich.console.Console().print(report.table)
        for remark in report.remarks:
            typer.echo(remark)
    if network_remark and set(sections) != {"memory"}:
        typer.echo(network_remark)

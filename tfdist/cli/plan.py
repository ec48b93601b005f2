"""`tfdist plan`: predicts the cost of all-reducing a model's gradients, and the memory of each
rank.
"""

import importlib.util
import json
import math
import os
import pathlib
from typing import Annotated

import rich.console
import typer

from tfdist._compat.deprecated import warn_of_fusion_bytes
from tfdist.cli import reports
from tfdist.cli.memory_report import memory_report, read_layers
from tfdist.cli.sources.gradients import check_model, gradient_bytes, gradient_shapes
from tfdist.cli.sources.network import find_network, read_network, write_network
from tfdist.cluster.launch import read_launch
from tfdist.comm.backends.communicator import create_communicator
from tfdist.errors import InvalidArgumentError
from tfdist.plans.advice import Job
from tfdist.plans.buckets import DEFAULT_FUSION_BYTES, plan_gradients
from tfdist.plans.memory import Limits, Training, weights_of


def _deprecated_fusion_bytes(context: typer.Context, value: int) -> int:
    if getattr(context.get_parameter_source("fusion_bytes"), "name", None) == "COMMANDLINE":
        warn_of_fusion_bytes()
    return value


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
    given_step_s: Annotated[
        float | None,
        typer.Option(
            "--step-s", min=0.0001, help="Single-process step time, in seconds. Default: 0.1."
        ),
    ] = None,
    given_spread_s: Annotated[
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
    fusion_bytes: Annotated[
        int, typer.Option(min=0, hidden=True, callback=_deprecated_fusion_bytes)
    ] = DEFAULT_FUSION_BYTES,
) -> None:
    """Predict the time of each all-reduce algorithm for a model's gradients, for 2 to 4,096
    devices, or its memory.

    tfdist plan ResNet50

    The network is measured between the ranks of the job that runs the command: tfdist run -H a,b
    tfdist plan ResNet50.
    """
    os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "1")
    step_s = given_step_s or 0.1
    num_hosts = hosts or 2
    num_slots = 2 if slots is None else slots
    spread_s = min(0.01, step_s / 10) if given_spread_s is None else given_spread_s
    sections: dict[str, reports.Report] = {}
    try:
        check_model(model)
        for number in (
            gbit_per_s,
            mtbf_h,
            checkpoint_s,
            restart_s,
            pause_s,
            step_s,
            spread_s,
            memory_gb,
            device_memory_gb,
        ):
            if not math.isfinite(number or 0):
                raise InvalidArgumentError("Option values must be finite numbers.", value=number)
        launch = read_launch(os.environ)
        # Other hosts need not have the folder.
        for path in () if launch and launch.rank else (save_network, plot):
            if path is not None and (path.is_dir() or not path.parent.is_dir()):
                raise InvalidArgumentError(
                    "An output path must be a file in an existing directory.", path=str(path)
                )
        if plot is not None and importlib.util.find_spec("matplotlib") is None:
            raise typer.BadParameter("--plot needs matplotlib: pip install 'tfdist[report]'.")
        for_advice = {
            "--hosts": None if pipeline else hosts,
            "--memory-gb": memory_gb,
            "--slots": slots,
        }
        for_memory = {
            "--device-memory-gb": device_memory_gb,
            "--sequence-length": sequence_length,
            "--lora-rank": lora_rank,
        }
        for needed, is_given, options in (
            ("--memory or --advise", memory or advised, for_advice),
            ("--memory", memory, for_memory),
        ):
            if not is_given and (
                unused := [name for name, value in options.items() if value is not None]
            ):
                raise InvalidArgumentError(
                    f"These options have no effect without {needed}.", options=unused
                )
        found = read_network(network, gbit_per_s) if network else find_network(gbit_per_s)
        if advised:
            from tfdist.cli.sources import costs  # it starts TensorFlow

            control = create_communicator("local" if network else "auto").control
            if control.size > 1:
                found = found._replace(exchange_s=costs.measure_exchange(step_s))
        shapes = []
        try:
            if memory and not found.rank:
                layers, caveats = read_layers(model, sequence_length, lora_rank)
                training = Training(
                    layers, batch_size, num_slots, num_hosts, devices_per_host, fusion_bytes
                )
                limits = Limits(
                    memory_gb and memory_gb * 1e9, device_memory_gb and device_memory_gb * 1e9
                )
                sections["memory"] = memory_report(training, limits, max_devices, caveats)
                shapes = [each.shape for each in weights_of(layers) if each.is_trainable]
            if (not memory or model.endswith(".json")) and not found.rank:
                shapes = gradient_shapes(model)
        finally:  # the other ranks must not wait for a model that cannot be read
            if advised:
                shapes = json.loads(control.broadcast_bytes(json.dumps(shapes).encode()))
        sizes_bytes = gradient_bytes(shapes)
        buckets = plan_gradients(sizes_bytes, ["float32"] * len(sizes_bytes), fusion_bytes)
        bucket_bytes = [sum(sizes_bytes[index] for index in bucket) for bucket in buckets]
        job = Job(bucket_bytes, num_hosts, devices_per_host, step_s, spread_s, num_slots)
        compressions = costs.measure_compressions(shapes, job, control) if advised else {}
        if found.rank:
            return
        if not shapes and not pipeline:
            raise InvalidArgumentError(
                "The model has no trainable weights: unfreeze some before saving it.", model=model
            )
        if pipeline:
            sections["layouts"] = reports.layouts(
                model, batch_size, num_hosts, devices_per_host, found.network, given_step_s
            )
    except (OSError, RuntimeError, ValueError) as error:
        raise typer.BadParameter(str(error)) from error
    if save_network is not None:
        write_network(found, save_network)
    if not (pipeline or memory) or sync or plot:  # for thousands of ranks it takes half a minute
        reduce_s = reports.predict_all_reduce(
            bucket_bytes, found.network, devices_per_host, max_devices
        )
        about = f"{model}: {len(sizes_bytes)} gradients, {sum(sizes_bytes) / 1e6:.3g} MB"
        sections["predicted_s"] = reports.all_reduce(
            reduce_s, found.network, devices_per_host, about
        )
    if mtbf_h and max_devices >= 4:  # the table starts there
        sections["restarts"] = reports.failures(
            mtbf_h, checkpoint_s, restart_s, pause_s, max_devices
        )
    if sync:
        sections["sync"] = reports.sync_policies(sum(sizes_bytes), reduce_s, step_s, spread_s)
    if advised:
        sections["advice"] = reports.advice(job, compressions, found, memory_gb and memory_gb * 1e9)
    if plot is not None:
        reports.draw(reduce_s, model, plot)
    given = {
        "model": model,
        "gradient_bytes": sum(sizes_bytes),
        "devices_per_host": devices_per_host,
        "hosts": num_hosts,
    }
    given |= {"step_s": step_s, "network": found.network.to_dict(), "remark": found.remark}
    if as_json:
        defaults: dict[str, object] = {"predicted_s": {}, "restarts": {}, "sync": {}}
        numbers = {name: report.numbers for name, report in sections.items()}
        remarks = [remark for report in sections.values() for remark in report.remarks]
        typer.echo(json.dumps({**given, **defaults, **numbers, "said": remarks}, indent=1))
        return
    for report in sections.values():
        rich.console.Console().print(report.table)
        for remark in report.remarks:
            typer.echo(remark)
    if found.remark and set(sections) != {"memory"}:
        typer.echo(found.remark)

"""`tfdist plan`: how long the sum of a model's gradients will take."""

import importlib.util
import json
import os
import pathlib
from typing import Annotated, Any

import typer

from tfdist._compat.deprecated import warn_of_fusion_bytes
from tfdist.cli import answers
from tfdist.cli.sources.gradients import check_model, gradient_bytes, gradient_shapes
from tfdist.cli.sources.network import find_network, read_network, write_network
from tfdist.plans.advice import Job
from tfdist.plans.buckets import DEFAULT_FUSION_BYTES, plan_gradients


def _deprecated_fusion_bytes(context: typer.Context, value: int) -> int:
    if getattr(context.get_parameter_source("fusion_bytes"), "name", None) == "COMMANDLINE":
        warn_of_fusion_bytes()
    return value


def plan(
    model: Annotated[str, typer.Argument(help="A model of keras.applications, a .keras file, or a .json list of sizes in bytes.")],
    network: Annotated[pathlib.Path | None, typer.Option(help="A network that --save-network wrote; else it is measured.")] = None,
    gbit_per_s: Annotated[float | None, typer.Option(min=0.001, help="Between hosts; else that of --network, or 10.")] = None,
    save_network: Annotated[pathlib.Path | None, typer.Option(help="Where to write the constants that were measured.")] = None,
    devices_per_host: Annotated[int, typer.Option(min=1, max=4096, help="Ranks a host in the predictions.")] = 4,
    max_devices: Annotated[int, typer.Option(min=2, max=4096, help="The largest job.")] = 4096,
    mtbf_h: Annotated[float, typer.Option(min=0, help="Mean hours between two failures of a rank: adds what they cost.")] = 0.0,
    checkpoint_s: Annotated[float, typer.Option(min=0.001, help="How long training stands still for a checkpoint.")] = 10.0,
    restart_s: Annotated[float, typer.Option(min=0, help="From a failure until training goes on from the file.")] = 120.0,
    pause_s: Annotated[float, typer.Option(min=0, help="From a failure until the others go on, with `tfdist run --min-np`.")] = 2.0,
    sync: Annotated[bool, typer.Option(help="Add how long steps take if ranks exchange less often, or do not wait.")] = False,
    shown_s: Annotated[float | None, typer.Option("--step-s", min=0.0001, help="A step of one process in `fit`; else 0.1.")] = None,
    given_spread_s: Annotated[
        float | None,
        typer.Option("--spread-s", min=0, help="The standard deviation of --step-s, from step to step; else 0.01, or a tenth."),
    ] = None,
    advised: Annotated[bool, typer.Option("--advise", help="Name the setting to take, for steps of --step-s.")] = False,
    hosts: Annotated[int | None, typer.Option(min=1, max=1024, help="How many, for --advise and --pipeline; else 2.")] = None,
    memory_gb: Annotated[float | None, typer.Option(min=0.001, help="What a host's ranks have together, for --advise.")] = None,
    slots: Annotated[int | None, typer.Option(min=0, help="For --advise: the optimizer's numbers a weight; else 2.")] = None,
    pipeline: Annotated[bool, typer.Option(help="Say instead how long steps take if ranks are the stages of pipelines.")] = False,
    batch_size: Annotated[int, typer.Option(min=1, help="The global batch, for --pipeline.")] = 256,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, in seconds.")] = False,
    plot: Annotated[pathlib.Path | None, typer.Option(help="Where to draw the predictions (needs matplotlib).")] = None,
    fusion_bytes: Annotated[int, typer.Option(min=0, hidden=True, callback=_deprecated_fusion_bytes)] = DEFAULT_FUSION_BYTES,
) -> None:
    """Predict the time of each all-reduce algorithm for a model's gradients, for 2 to 4,096 devices.

    tfdist plan ResNet50

    The network is measured between the ranks of the job that runs this, as tfdist run -H a,b tfdist plan ResNet50.
    """
    os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "1")
    step_s, num_hosts = shown_s or 0.1, hosts or 2
    spread_s = min(0.01, step_s / 10) if given_spread_s is None else given_spread_s
    said: dict[str, answers.Answer] = {}
    try:
        check_model(model)
        if plot is not None and importlib.util.find_spec("matplotlib") is None:
            raise ValueError("--plot draws with matplotlib: pip install 'tfdist[report]'. Received: no matplotlib.")
        _check_is_used({"--hosts": None if pipeline else hosts, "--memory-gb": memory_gb, "--slots": slots}, advised=advised)
        found = read_network(network, gbit_per_s) if network else find_network(gbit_per_s)
        exchange_s = _measure_exchange(step_s) if advised and not network else 0.0
        if found.rank:
            return
        shapes = gradient_shapes(model)
        if pipeline:
            said["layouts"] = answers.layouts(model, batch_size, num_hosts, devices_per_host, found.network, shown_s)
    except (OSError, RuntimeError, ValueError) as error:
        raise typer.BadParameter(str(error)) from error
    if save_network is not None:
        write_network(found, save_network)
    sizes_bytes = gradient_bytes(shapes)
    buckets = plan_gradients(sizes_bytes, ["float32"] * len(sizes_bytes), fusion_bytes)
    bucket_bytes = [sum(sizes_bytes[index] for index in bucket) for bucket in buckets]
    if not pipeline or sync or plot:  # for thousands of ranks it takes half a minute
        sums_s = answers.sum_times(bucket_bytes, found.network, devices_per_host, max_devices)
        about = f"{model}: {len(sizes_bytes)} gradients, {sum(sizes_bytes) / 1e6:.3g} MB"
        said["predicted_s"] = answers.sums(sums_s, found.network, devices_per_host, about)
    if mtbf_h and max_devices >= 4:  # the table begins there
        said["restarts"] = answers.failures(mtbf_h, checkpoint_s, restart_s, pause_s, max_devices)
    if sync:
        said["sync"] = answers.waiting(sum(sizes_bytes), sums_s, step_s, spread_s)
    if advised:
        job = Job(bucket_bytes, num_hosts, devices_per_host, step_s, spread_s, 2 if slots is None else slots, exchange_s)
        said["advice"] = answers.advice(job, shapes, found.network, memory_gb and memory_gb * 1e9)
    if plot is not None:
        answers.draw(sums_s, model, plot)
    given = {"model": model, "gradient_bytes": sum(sizes_bytes), "devices_per_host": devices_per_host, "hosts": num_hosts}
    given |= {"step_s": step_s, "network": found.network.to_dict(), "remark": found.remark}
    _print(said, given, as_json=as_json)


def _measure_exchange(step_s: float) -> float:
    """All ranks of the job must call this."""
    from tfdist.cli.sources.costs import measure_exchange  # it starts TensorFlow

    return measure_exchange(step_s)


def _check_is_used(options: dict[str, Any], *, advised: bool) -> None:
    given = [name for name, value in options.items() if value is not None]
    if given and not advised:
        raise ValueError(f"Without --advise, these change nothing. Received: {', '.join(given)}.")


def _print(said: dict[str, answers.Answer], given: dict[str, Any], *, as_json: bool) -> None:
    if as_json:
        nothing: dict[str, Any] = {"predicted_s": {}, "restarts": {}, "sync": {}}
        numbers = {name: answer.numbers for name, answer in said.items()}
        remarks = [remark for answer in said.values() for remark in answer.remarks]
        typer.echo(json.dumps({**given, **nothing, **numbers, "said": remarks}, indent=1))
        return
    for answer in said.values():
        answer.show()
    if given["remark"]:
        typer.echo(given["remark"])

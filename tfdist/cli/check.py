"""`tfdist check`: what is installed, what works, and how to fix the rest."""

import dataclasses
import json
from typing import Annotated

import rich.console
import rich.markup
import rich.table
import typer

from tfdist._compat.versions import name_stack
from tfdist.cli.facts import collect, Facts, Trial
from tfdist.cli.findings import find
from tfdist.cli.hosts import read_hosts
from tfdist.cli.start import Job

_COLOURS = {"failure": "bold red", "warning": "yellow", "note": "dim"}


def check(
    hosts: Annotated[
        list[str] | None,
        typer.Option("-H", "--hosts", help="Hosts to test, such as a,b. Default: this host."),
    ] = None,
    interface: Annotated[
        str, typer.Option(help="Network interface between hosts, such as eth0. Default: automatic.")
    ] = "",
    ssh_port: Annotated[
        int, typer.Option(min=0, help="SSH port of the hosts; 0 uses your SSH configuration.")
    ] = 0,
    timeout_s: Annotated[
        float, typer.Option(min=1, help="Time limit for each launcher, in seconds.")
    ] = 90.0,
    as_json: Annotated[bool, typer.Option("--json", help="Print the results as JSON.")] = False,
) -> None:
    """List what is installed, test each backend, and suggest a fix for each problem.

    Each backend is tested with an all-reduce of two ranks.

    Exits with code 1 if training on several processes would fail.
    """
    try:
        names = read_hosts(hosts)
        Job(0, names, ("-m", "tfdist.cli.probe"))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from error

    console = rich.console.Console(soft_wrap=True)
    progress = rich.console.Console(stderr=True)
    with progress.status("Testing an all-reduce with each installed launcher ..."):
        facts = collect(names, interface, ssh_port, timeout_s)
    findings = find(facts)
    has_failed = any(finding.level == "failure" for finding in findings)
    if as_json:
        listed = [dataclasses.asdict(finding) for finding in findings]
        data = {
            "stack": name_stack(facts.packages),
            **dataclasses.asdict(facts),
            "findings": listed,
        }
        typer.echo(json.dumps(data, indent=1))
    else:
        console.print(_table(facts))
        for finding in findings:
            console.print(
                f"[{_COLOURS[finding.level]}]{finding.level}[/]  {rich.markup.escape(finding.what)}"
            )
            console.print(f"         [bold]{rich.markup.escape(finding.remedy)}[/]")
        console.print(
            "Fix the failures above before training." if has_failed else "No check failed."
        )
    raise typer.Exit(1 if has_failed else 0)


def _table(facts: Facts) -> rich.table.Table:
    table = rich.table.Table(show_header=False, box=None, padding=(0, 2, 0, 0))
    packages = ", ".join(f"{name} {version}" for name, version in facts.packages.items())
    table.add_row(
        "stack", f"[bold]{name_stack(facts.packages)}[/]: Python {facts.python}, {packages}"
    )
    if facts.failed_import:
        return table
    locked = "unlimited" if facts.locked_bytes is None else f"{facts.locked_bytes // 2**10} KiB"
    table.add_row(
        "devices",
        f"{', '.join(facts.devices)}; {facts.cpus} cores; /dev/shm "
        f"{facts.shared_bytes / 2**30:.1f} GiB; locked memory {locked}",
    )
    links = []
    for link in facts.interfaces:
        description = f"{link['name']} MTU {link['mtu_bytes']}"
        if link["rate_mbit"]:
            description += f" {link['rate_mbit'] / 1000:g} Gbit/s"
        links.append(description)
    table.add_row("network", ", ".join(links) or "loopback only")
    for trial in facts.trials:
        table.add_row(trial.launcher, rich.markup.escape(_describe(trial)))
    return table


def _describe(trial: Trial) -> str:
    if trial.found is None:
        return f"FAILED: {trial.error}"
    result = trial.found
    verdict = "correct" if result["sum_is_right"] else "WRONG"
    names = ", ".join(result["hosts"])
    return (
        f"all-reduce of {result['ranks']} ranks on {names} is {verdict}, by {result['sums_by']}; "
        f"{result['sum_bytes'] / 1e6:.1f} MB in {1e3 * result['sum_s']:.1f} ms, "
        f"{8e-9 * result['bytes_per_s']:.1f} Gbit/s per rank"
    )

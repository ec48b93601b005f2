"""`tfdist selftest`: starts the ranks, shows their results as they come, and writes the report."""

import json
import pathlib
import platform
import subprocess
import threading
from collections.abc import Callable, Sequence
from typing import Annotated

import rich.console
import rich.markup
import typer

from tfdist.cli.facts import read_packages
from tfdist.cli.hosts import read_hosts
from tfdist.cli.rank import end_with_parent
from tfdist.cli.run import choose, inherited_environ, job_command
from tfdist.cli.selftest.results import CHECKS, read_result, Result
from tfdist.cli.start import Job
from tfdist.cli.workers import end_processes

_COLORS = {"passed": "green", "failed": "bold red", "skipped": "yellow", "measured": "dim"}
_LOG_LINES = 200


def selftest(
    processes: Annotated[
        int,
        typer.Option(
            "-np",
            "-n",
            "--processes",
            min=0,
            help="Number of processes; 0 means one per slot of -H, or one without hosts.",
        ),
    ] = 0,
    hosts: Annotated[
        list[str] | None,
        typer.Option(
            "-H",
            "--hosts",
            help="Hosts with passwordless SSH, such as a,b or a:2,b:2. Default: this host.",
        ),
    ] = None,
    launcher: Annotated[
        str, typer.Option(help="One of auto, mpirun, horovodrun, tensorflow (built in) or none.")
    ] = "auto",
    interface: Annotated[
        str, typer.Option(help="Network interface between hosts, such as eth0. Default: automatic.")
    ] = "",
    ssh_port: Annotated[
        int, typer.Option(min=0, help="SSH port of the hosts; 0 uses your SSH configuration.")
    ] = 0,
    only: Annotated[
        str, typer.Option(help=f"Comma-separated checks to run: {', '.join(CHECKS)}. Default: all.")
    ] = "",
    report: Annotated[pathlib.Path, typer.Option(help="Path of the JSON report.")] = pathlib.Path(
        "tfdist-selftest.json"
    ),
    timeout_s: Annotated[
        float, typer.Option(min=1, help="Time limit for all checks, in seconds.")
    ] = 900.0,
) -> None:
    """Compare each main feature with one process on your devices.

    Also measure all-reduce bandwidth, scaling, and step time and GPU memory beside plain Keras,
    and check that a long training leaks no threads, files or memory.

    Exits with code 1 if a check fails. Attach the report when you file a bug.
    """
    checks = [name.strip() for name in only.split(",") if name.strip()] or list(CHECKS)
    unknown = sorted(set(checks) - set(CHECKS))
    if unknown:
        raise typer.BadParameter(
            f"--only takes {', '.join(CHECKS)}. Received: {', '.join(unknown)}."
        )
    try:
        names = read_hosts(hosts)
        job = Job(
            processes, names, ("-m", "tfdist.cli.selftest.rank", *checks), interface, ssh_port
        )
        chosen = choose(job, launcher)
        report.touch()
    except (OSError, ValueError) as error:
        raise typer.BadParameter(str(error)) from error
    console = rich.console.Console(soft_wrap=True, highlight=False)

    def show(result: Result) -> None:
        status = f"[{_COLORS[result.status]}]{result.status:9}[/]"
        console.print(f"{status}{result.name:17}{rich.markup.escape(result.detail)}")

    with console.status(f"Running {len(checks)} checks ..."):
        results, log = _run(job, chosen, checks, timeout_s, show)
    facts = {
        "python": platform.python_version(),
        "packages": read_packages(),
        "launcher": chosen,
        "processes": job.size,
        "results": [result._asdict() for result in results],
        "log": log,
    }
    report.write_text(json.dumps(facts, indent=1) + "\n")

    failures = sum(result.status == "failed" for result in results)
    console.print(
        f"{failures or 'None'} of the checks failed. The report is in "
        f"{rich.markup.escape(str(report))}."
    )
    raise typer.Exit(1 if failures else 0)


def _run(
    job: Job, launcher: str, checks: Sequence[str], timeout_s: float, show: Callable[[Result], None]
) -> tuple[list[Result], list[str]]:
    """Runs the checks, and returns their results and the last lines of other output.

    A job that does not finish adds a failed result.
    """
    argv, variables = job_command(job, launcher)
    results = list[Result]()
    log = list[str]()
    try:
        process = subprocess.Popen(
            argv,
            env=inherited_environ(launcher) | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            preexec_fn=end_with_parent,
        )
    except OSError as error:
        raise typer.BadParameter(f"{argv[0]} cannot be started: {error.strerror}.") from error
    timer = threading.Timer(timeout_s, end_processes, ([process], 0))
    timer.daemon = True
    timer.start()
    with process:
        for raw_line in process.stdout or ():
            line = raw_line.decode(errors="replace").rstrip()
            result = read_result(line)
            if result is None:
                log.append(line)
            else:
                results.append(result)
                show(result)
    timer.cancel()

    reported = {result.name for result in results}
    missing = [name for name in checks if name not in reported]
    if missing or process.returncode:
        last = next(
            (line for line in reversed(log) if "Error" in line),
            f"no error was printed; the limit was {timeout_s:g} s",
        )
        detail = f"the job ended with code {process.returncode}: {last}"
        results.append(Result(missing[0] if missing else "exit", "failed", detail))
        show(results[-1])
    return results, log[-_LOG_LINES:]

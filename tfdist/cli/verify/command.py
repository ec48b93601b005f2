"""`tfdist verify`: runs the reference and the ranks, and prints the verdict."""

import math
import os
import subprocess
import tempfile
from typing import Annotated

import typer

from tfdist.cli.rank import end_with_parent
from tfdist.cli.run import choose, inherited_environ, job_command
from tfdist.cli.start import Job
from tfdist.cli.verify.comparison import Tolerance
from tfdist.cli.verify.report import check_reference, check_repeat, judge, shared_files, Verdict
from tfdist.cli.verify.results import RANKS, REFERENCE, REPEAT, Result, Settings, Workspace
from tfdist.cli.workers import end_processes

_WORKER = ("-m", "tfdist.cli.verify.worker")
_PROGRESS_S = 30
_LOG_LINES = 60
_DEFAULT = Tolerance()


def verify(
    argv: Annotated[
        list[str],
        typer.Argument(metavar="SCRIPT [ARGUMENTS]...", help="The script and its arguments."),
    ],
    processes: Annotated[
        int, typer.Option("-np", "-n", "--processes", min=1, help="Number of ranks on this host.")
    ] = 2,
    steps: Annotated[int, typer.Option(min=1, help="Number of training steps to compare.")] = 3,
    rtol: Annotated[
        float | None,
        typer.Option(
            min=0,
            help=(
                "Allowed error, relative to a weight's update; losses get a tenth of it. "
                "Default: 0.01, or 0.1 with mixed precision."
            ),
        ),
    ] = None,
    atol: Annotated[
        float, typer.Option(min=0, help="Allowed absolute error of losses and weights.")
    ] = _DEFAULT.atol,
    seed: Annotated[
        int, typer.Option(min=0, max=2**31 - 1, help="Random seed, unless the script sets one.")
    ] = 1,
    launcher: Annotated[
        str, typer.Option(help="One of auto, mpirun, horovodrun, tensorflow (built in) or none.")
    ] = "auto",
    timeout_s: Annotated[
        float, typer.Option(min=1, help="Time limit for each run, in seconds.")
    ] = 1800.0,
) -> None:
    """Compare the first steps of a script in plain Keras and on several ranks.

    tfdist verify -np 4 train.py --batch-size 64

    Exits with code 0 if logs, weights and optimizer state are equal, 1 if they differ, and 3 if
    they could not be compared. Saved models and checkpoints are left as they are.
    """
    _check_script(argv)
    if not all(math.isfinite(number) for number in (rtol or 0, atol, timeout_s)):
        raise typer.BadParameter("--rtol, --atol and --timeout-s must be finite.")

    with tempfile.TemporaryDirectory(prefix="tfdist-verify-") as folder:
        try:
            job = Job(processes, (), (*_WORKER, folder, RANKS))
            launcher = choose(job, launcher)
        except ValueError as error:
            raise typer.BadParameter(str(error)) from error
        workspace = Workspace(folder)
        workspace.write_settings(Settings(argv, steps, seed, rtol, atol))
        verdict = _run_both(workspace, job, launcher, timeout_s)
    typer.echo(verdict.text)
    raise typer.Exit(verdict.code)


def _check_script(argv: list[str]) -> None:
    if argv[0] == "-m":
        if len(argv) == 1:
            raise typer.BadParameter("-m needs the name of a module.")
    elif argv[0].startswith("-"):
        raise typer.BadParameter(f"There is no such option: {argv[0]}.")
    elif not os.path.isfile(argv[0]):
        raise typer.BadParameter(f"There is no such script: {argv[0]}.")


def _run_both(workspace: Workspace, job: Job, launcher: str, timeout_s: float) -> Verdict:
    """Runs the script in plain Keras and, if that works, on the ranks."""
    typer.echo("Running in plain Keras ...")
    log = _run(Job(1, (), (*_WORKER, str(workspace.path), REFERENCE)), "none", timeout_s)
    reference = workspace.read_result(REFERENCE)
    _print_run([reference], log, reference.notes)
    verdict = check_reference(reference)
    if verdict is not None:
        return verdict

    typer.echo(f"Running with -np {job.size} and global_randomness ...")
    log = _run(job, launcher, timeout_s)
    ranks = [workspace.read_result(rank) for rank in range(job.size)]
    _print_run(ranks, log, ranks[0].notes - reference.notes)
    for line in shared_files(ranks):
        typer.echo(f"  {line}")
    typer.echo("  If the model has dropout, your own runs match only with global_randomness too.")
    if any(result.differences for result in ranks):
        typer.echo("Running in plain Keras again, to see whether the script is reproducible ...")
        _run(Job(1, (), (*_WORKER, str(workspace.path), REPEAT)), "none", timeout_s)
        verdict = check_repeat(workspace.read_result(REPEAT))
    return verdict or judge(reference, ranks)


def _print_run(results: list[Result], log: list[str], notes: set[str]) -> None:
    if not all(result.is_finished for result in results):
        for line in log[-_LOG_LINES:]:
            typer.echo(f"  | {line}")
    for line in [*sorted(notes), *results[0].partitioning]:
        typer.echo(f"  {line}")


def _run(job: Job, launcher: str, timeout_s: float) -> list[str]:
    """Runs a job and returns its output.

    Its exit code says nothing: workers exit abruptly, which mpirun takes for a failure.
    """
    # The reference must order sets as the ranks do.
    hash_seed = {"PYTHONHASHSEED": os.environ.get("PYTHONHASHSEED", "0")}
    argv, variables = job_command(job, launcher, hash_seed | {"PYTHONUNBUFFERED": "1"})
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        try:
            process = subprocess.Popen(
                argv,
                env=inherited_environ(launcher) | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                preexec_fn=end_with_parent,
            )
        except OSError as error:
            raise typer.BadParameter(f"{argv[0]} cannot be started: {error.strerror}.") from error
        try:
            _wait(process, timeout_s)
        except subprocess.TimeoutExpired:
            typer.echo(f"  Stopped after {timeout_s:g} s; --timeout-s sets this limit.")
        finally:
            end_processes([process], 0)
        log.seek(0)
        return log.read().splitlines()


def _wait(process: subprocess.Popen[bytes], timeout_s: float) -> None:
    """Waits for a job and reports the elapsed time, since the job's own output is hidden."""
    waited_s = 0.0
    while waited_s + _PROGRESS_S < timeout_s:
        try:
            process.wait(_PROGRESS_S)
            return
        except subprocess.TimeoutExpired:
            waited_s += _PROGRESS_S
            typer.echo(f"  Still running after {waited_s:g} s of at most {timeout_s:g}.", err=True)
    process.wait(timeout_s - waited_s)

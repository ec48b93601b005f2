"""Plots the quick start, a killed and resumed run, and failures that would otherwise hang a job.

    make pictures                        about 3 minutes on two cores
    python tools/pictures.py resume      one of them

Each is drawn from jobs that run pictures_job.py, and written to docs/images. Fails if a job does
not end as its page says.
"""

import dataclasses
import pathlib
import re
import subprocess
import sys
import tempfile
import time

import numpy as np
from matplotlib.figure import Figure

HERE = pathlib.Path(__file__).resolve().parent
TFDIST = pathlib.Path(sys.executable).with_name("tfdist")
TOLERANCE = 1e-5
LOSS_TICKS = (0.05, 0.1, 0.2, 0.5)
# What happens, and the line by which the job says so.
FAULTS = {
    "alone": ("Rank 0 evaluates alone", r"RankMismatchError: Every rank must run the same steps"),
    "error": ("A callback of rank 1 fails", r"OSError: No space left on device"),
    "kill": ("Rank 1 is killed", r"Rank 1 on \S+ was killed by SIGKILL"),
    "stuck": ("Rank 1 stalls for 75 s", r"Rank 0 has waited .*? train_step"),
}


@dataclasses.dataclass
class Job:
    """A job's timestamped output, its loss by step, and its final weights if it finished."""

    lines: list[tuple[float, str]]
    fault_s: float | None
    ended_s: float
    steps: np.ndarray | None
    weights: np.ndarray | None


def main():
    pictures = {picture.__name__: picture for picture in (quick_start, resume, it_hangs)}
    for name in sys.argv[1:] or pictures:
        with tempfile.TemporaryDirectory() as folder:
            pictures[name](pathlib.Path(folder)).savefig(
                HERE.parent / "docs" / "images" / f"{name}.png", dpi=120
            )


def quick_start(folder):
    alone = run(folder, 1)
    figure, panel = one_panel("One script, the same training")
    panel.plot(*alone.steps.T, color="silver", linewidth=6, label="one process")
    for size, style in ((2, "-"), (4, ":")):
        job = run(folder, size)
        panel.plot(
            *job.steps.T, style, label=f"{size} processes: {compared(job, alone, TOLERANCE)}"
        )
    panel.legend()
    return figure


def resume(folder):
    uninterrupted = run(folder, 2)
    killed = run(folder, 2, "--resume", "--fault=kill", fails=True)
    again = run(folder, 2, "--resume")
    if again.steps[0, 0] == 1:
        sys.exit(f"The job has begun anew:\n{output(again.lines)}")
    figure, panel = one_panel("Two processes, killed within an epoch and started again")
    panel.plot(*uninterrupted.steps.T, color="silver", linewidth=6, label="never stopped")
    panel.plot(
        *killed.steps.T,
        marker="x",
        markevery=[-1],
        markersize=10,
        label=f"killed after step {killed.steps[-1, 0]:.0f}",
    )
    label = (
        f"started again, from step {again.steps[0, 0]:.0f}:\n{compared(again, uninterrupted, 0)}"
    )
    panel.plot(*again.steps.T, "--", marker="o", markevery=[0], label=label)
    panel.legend()
    return figure


def it_hangs(folder):
    figure = Figure(figsize=(6, 4.4), layout="constrained")
    panels = figure.subplots(len(FAULTS), sharex=True)
    for panel, (fault, (title, pattern)) in zip(panels, FAULTS.items(), strict=True):
        draw_fault(
            panel, title, pattern, run(folder, 2, f"--fault={fault}", fails=fault != "stuck")
        )
    panels[-1].set(xlabel="seconds since the fault")
    figure.suptitle("Time to diagnosis and exit in a two-process job")
    return figure


def draw_fault(panel, title, pattern, job):
    """Draws a bar until the job ends, and a marker with the text of its diagnosis."""
    said = [
        (time_s, match.group()) for time_s, line in job.lines if (match := re.search(pattern, line))
    ]
    if not said:
        sys.exit(f"{title}, and the job did not say so:\n{output(job.lines)}")
    said_s = said[0][0] - job.fault_s
    over_s = job.ended_s - job.fault_s
    panel.barh(0, over_s, color="silver")
    panel.plot(said_s, 0, "o", clip_on=False)
    panel.text(0, -0.8, said[0][1], color="tab:blue", va="top")
    end = "exits" if job.weights is None else "finishes"
    panel.set_title(
        f"{title}: reported at {said_s:.1f} s; {end} at {over_s:.1f} s",
        loc="left",
        fontsize="medium",
    )
    panel.set(ylim=(-2, 0.6), yticks=[])
    panel.spines[["top", "right", "left"]].set_visible(False)


def one_panel(title):
    figure = Figure(figsize=(6, 3.6), layout="constrained")
    panel = figure.add_subplot(
        title=title, xlabel="step", ylabel="loss: the epoch's mean so far", yscale="log"
    )
    panel.set_yticks(LOSS_TICKS, map(str, LOSS_TICKS))
    panel.minorticks_off()
    return figure, panel


def compared(job, other, tolerance):
    distance = np.abs(job.weights - other.weights).max()
    if not distance <= tolerance:
        sys.exit(
            f"Two jobs have ended with weights that differ by {distance:.1e}, where {tolerance} "
            "is allowed."
        )
    return f"weights end within {distance:.1e}" if distance else "the same weights, to the bit"


def run(folder, size, *options, fails=False):
    """Runs a job, and collects and removes its output files; checkpoints stay."""
    start = [sys.executable] if size == 1 else [TFDIST, "run", "-np", str(size)]
    argv = [*start, HERE / "pictures_job.py", *options]
    with subprocess.Popen(
        argv, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        lines = [(time.time(), line) for line in process.stdout]
    if bool(process.returncode) != fails:
        sys.exit(
            f"A job of {size} with {options} has ended with code {process.returncode}:\n"
            f"{output(lines)}"
        )
    fault_s = take(folder / "fault.txt", lambda path: float(path.read_text()))
    return Job(
        lines,
        fault_s,
        time.time(),
        take(folder / "steps.txt", np.loadtxt),
        take(folder / "weights.npy", np.load),
    )


def take(path, read):
    content = read(path) if path.exists() else None
    path.unlink(missing_ok=True)
    return content


def output(lines):
    return "".join(line for _, line in lines)


if __name__ == "__main__":
    main()

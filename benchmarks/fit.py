"""How fast is a whole `fit`, by tfdist and by what people would use instead?

    # About 30 minutes:
    sudo python benchmarks/fit.py --peers .venv-peers/bin/python --keras-2 .venv-addons/bin/python

An MLP, a transformer and a convolutional network train by Adam, on two ranks of one test host, and
on two test hosts with one rank each at 10 and 1 Gbit/s. Each rank has one thread for operations;
the sides that are one process have two. All sides are started once, and then run an epoch each in
turns, while the others are stopped. Sides with "graph" in their name do not use XLA.

Prints samples a second, the ratio to the first side within a round (median, least and most), and
the time from creating the model to the end of its first step, which is measured once. Writes
results/fit.json and .png; the layouts that `--hosts` leaves out keep their stored results, each
with the name of its CPU.
"""

import argparse
import contextlib
import json
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time

import common
import hosts
import psutil
from fit_sides.turns import BATCHES, STEPS

SIDES = {
    "tfdist-mpi": "tfdist over MPI",
    "tfdist-mpi-custom": "tfdist over MPI, custom train_step",
    "tfdist-mpi-graph": "tfdist over MPI, without XLA",
    "tfdist-tcp": "tfdist over TCP",
    "tfdist-horovod": "tfdist over Horovod",
    "by-hand": "hand-written loop",
    "by-hand-graph": "hand-written loop, without XLA",
    "horovod": "Horovod with Keras 2",
    "ddp": "PyTorch DDP",
    "jax": "Keras on JAX, 2 devices",
    "alone": "one process",
    "alone-graph": "one process, without XLA",
}
ONE_PROCESS = ("jax", "alone", "alone-graph")
ONE_HOST = (*ONE_PROCESS, "tfdist-mpi-custom", "by-hand-graph")
LAYOUTS = {1: {"one host": None}, 2: {"two hosts, 10 Gbit/s": 10_000, "two hosts, 1 Gbit/s": 1000}}
"""By the number of hosts, the rates between them in 10^6 bits a second."""
TURN_S = 600


class Job:
    """The processes of one side."""

    def __init__(
        self, lab: hosts.Lab, side: str, python: str, folder: pathlib.Path, arguments: list[str]
    ) -> None:
        self._side = side
        self._folder = folder
        self._size = 1 if side in ONE_PROCESS else 2
        folder.mkdir()
        per_host = 2 // len(lab.hosts)
        threads = str(2 // self._size)
        workers = [f"{host}:{23456 + number}" for host in lab.hosts for number in range(per_host)]
        settings = {
            **dict.fromkeys(
                ("TF_NUM_INTRAOP_THREADS", "TF_NUM_INTEROP_THREADS", "OMP_NUM_THREADS"), threads
            ),
            "CLUSTER": json.dumps(
                {"cluster": {"worker": workers}, "task": {"type": "worker", "index": "RANK"}}
            ),
            "STORE": f"tcp://{lab.hosts[0]}:23500",
            **({"GLOO_SOCKET_IFNAME": "eth0"} if side == "ddp" else {}),
            **(
                {"KERAS_BACKEND": "jax", "XLA_FLAGS": "--xla_force_host_platform_device_count=2"}
                if side == "jax"
                else {}
            ),
        }
        script = (
            pathlib.Path(__file__).parent
            / "fit_sides"
            / ("torch_side.py" if side == "ddp" else "keras_sides.py")
        )
        arguments = [
            "env",
            *(f"{name}={value}" for name, value in settings.items()),
            python,
            str(script),
            side,
            str(folder),
            *arguments,
        ]
        if "horovod" in side:  # a stopped job must not time out
            launcher = str(pathlib.Path(python).with_name("horovodrun"))
            arguments = [
                launcher,
                *lab.horovodrun_options(per_host),
                "--gloo-timeout-seconds",
                "7200",
                "--no-stall-check",
                *arguments,
            ]
        elif self._size > 1:
            arguments = ["mpirun", *lab.mpirun_options(per_host), *arguments]
        with open(folder / "log", "w") as log:
            environ = lab.environ() | hosts.environ(lab)
            self._launcher = subprocess.Popen(
                lab.command(arguments),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environ,
            )

    def take_turn(self) -> tuple[float, float]:
        """Lets it run until it stops itself.

        Returns the seconds and the loss that it has reported.
        """
        for pid in self._pids():
            os.kill(pid, signal.SIGCONT)
        self.wait_until_stopped()
        return json.loads((self._folder / "reports").read_text().splitlines()[-1])

    def _pids(self) -> list[int]:
        return [int(file.stem) for file in self._folder.glob("*.pid")]

    def wait_until_stopped(self) -> None:
        """Returns when all its processes wait for their turn."""
        end_s = time.monotonic() + TURN_S
        while self._launcher.poll() is None and time.monotonic() < end_s:
            time.sleep(0.1)
            with contextlib.suppress(psutil.NoSuchProcess):
                if [psutil.Process(pid).status() for pid in self._pids()] == [
                    psutil.STATUS_STOPPED
                ] * self._size:
                    return
        raise RuntimeError(
            f"{self._side} has failed or hangs:\n{(self._folder / 'log').read_text()[-4000:]}"
        )


def measure(count: int, pythons: dict[str, str], models: list[str], rounds: int) -> dict[str, dict]:
    """Returns the epoch times, first-step time and final loss, by layout, model and side."""
    by_layout: dict[str, dict] = {layout: {} for layout in LAYOUTS[count]}
    sides = [side for side in pythons if count == 1 or side not in ONE_HOST]
    with (
        tempfile.TemporaryDirectory() as folder,
        hosts.make_lab(count, next(iter(LAYOUTS[count].values()))) as lab,
    ):
        arguments = [str(rounds * len(by_layout)), *models]
        jobs = {
            side: Job(lab, side, pythons[side], pathlib.Path(folder, side), arguments)
            for side in sides
        }
        for job in jobs.values():
            job.wait_until_stopped()
        for model in models:
            first_s = {side: job.take_turn()[0] for side, job in jobs.items()}
            for layout, rate_mbit in LAYOUTS[count].items():
                if rate_mbit:
                    lab.set_rate(rate_mbit)
                results = by_layout[layout][model] = {
                    side: {"first_step_s": first_s[side], "epochs_s": []} for side in sides
                }
                for _ in range(rounds):
                    for side, job in jobs.items():
                        epoch_s, results[side]["loss"] = job.take_turn()
                        results[side]["epochs_s"].append(round(epoch_s, 5))
                report(layout, model, results)
    return by_layout


def throughputs(model: str, result: dict) -> list[float]:
    return [BATCHES[model] * STEPS[model] / epoch_s for epoch_s in result["epochs_s"]]


def report(layout: str, model: str, results: dict[str, dict]) -> None:
    print(f"{layout}, {model}")
    first = next(iter(results.values()))["epochs_s"]
    for side, result in results.items():
        ratios = sorted(own / other for own, other in zip(result["epochs_s"], first, strict=True))
        speed = f"{statistics.median(throughputs(model, result)):7.0f} samples/s"
        times = (
            f"{statistics.median(ratios):.2f} x the time of the first ({ratios[0]:.2f} to "
            f"{ratios[-1]:.2f})"
        )
        print(
            f"  {side:18}{speed}, {times}, first step {result['first_step_s']:4.1f} s, loss "
            f"{result['loss']:.4f}",
            flush=True,
        )


def draw(path: pathlib.Path, by_layout: dict[str, dict], cpus: dict[str, str]) -> None:
    """Plots the median and range over rounds, with a row per layout and a column per model."""
    from matplotlib.figure import Figure

    heights = [len(next(iter(models.values()))) for models in by_layout.values()]
    figure = Figure(figsize=(10, 0.6 * len(by_layout) + 0.2 * sum(heights)), layout="constrained")
    rows = figure.subplots(
        len(by_layout),
        len(next(iter(by_layout.values()))),
        sharey="row",
        squeeze=False,
        height_ratios=heights,
    )
    for axes, (layout, models) in zip(rows, by_layout.items(), strict=True):
        axes[0].set_ylabel(cpus[layout], fontsize="small")
        for axis, (model, results) in zip(axes, models.items(), strict=True):
            for side, result in reversed(results.items()):
                values = throughputs(model, result)
                color = "tab:blue" if side.startswith("tfdist") else "silver"
                axis.barh(SIDES[side], statistics.median(values), color=color)
                axis.hlines(SIDES[side], min(values), max(values), color="black", linewidth=1)
            axis.set_title(f"{model}, {layout}", fontsize="medium")
            axis.tick_params(labelsize="small")
            axis.locator_params("x", nbins=5)
            axis.spines[["top", "right"]].set_visible(False)
    figure.supxlabel("samples a second on 2 CPU cores; longer is better", fontsize="medium")
    figure.savefig(path, dpi=120)


def store(measured: dict[str, dict]) -> None:
    stored = json.loads((common.RESULTS / "fit.json").read_text())
    by_layout = stored["found"] | measured
    cpus = stored["cpus"] | dict.fromkeys(measured, common.cpu_name())
    path = common.write(
        "fit",
        {"cpus": cpus, "found": by_layout},
        threads="one for each rank; two for a side that is one process",
    )
    draw(path, by_layout, cpus)


def main() -> None:
    parser = argparse.ArgumentParser(description="Times a whole `fit`.")
    parser.add_argument(
        "--peers", type=pathlib.Path, help="a Python with PyTorch and JAX: make .venv-peers/ready"
    )
    parser.add_argument(
        "--keras-2",
        type=pathlib.Path,
        help="a Python with Keras 2 and Horovod: make .venv-addons/tested",
    )
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--hosts", type=int, nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    parser.add_argument(
        "--models",
        nargs="+",
        choices=BATCHES,
        default=list(BATCHES),
        help="only these; nothing is written then",
    )
    parser.add_argument(
        "--sides", nargs="+", choices=SIDES, help="only these; nothing is written then"
    )
    options = parser.parse_args()
    others = {"ddp": options.peers, "jax": options.peers, "horovod": options.keras_2}
    pythons = {
        side: others.get(side, pathlib.Path(sys.executable)) for side in options.sides or SIDES
    }
    pythons = {side: str(python.absolute()) for side, python in pythons.items() if python}
    for count in options.hosts:
        by_layout = measure(count, pythons, options.models, options.rounds)
        if not options.sides and options.models == list(BATCHES):
            store(by_layout)


if __name__ == "__main__":
    main()

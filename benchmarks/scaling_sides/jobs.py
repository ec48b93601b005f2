"""Starts the processes of a side, and suspends them between their turns."""

import atexit
import contextlib
import functools
import math
import os
import pathlib
import socket
import subprocess
import sys
import tempfile
import time
from multiprocessing.connection import Connection, wait

import psutil

from scaling_sides.sides import DEFAULT, PINNED, SIDES
from scaling_sides.workloads import RANKS

BENCHMARKS = pathlib.Path(__file__).resolve().parents[1]
TIMEOUT_S = 300
TORCH_COMPILE_TIMEOUT_S = 3600
# The ranks start a turn at an agreed time, so that none waits for another to wake up.
WAKE_UP_S = 0.01
PROFILER_START_S = 0.1
HOROVOD_CYCLE_COST_S = 0.00035
SETTINGS = {
    "PYTHONPATH": f"{BENCHMARKS.parent}{os.pathsep}{BENCHMARKS}",
    "OMP_NUM_THREADS": "1",
    "TF_NUM_INTRAOP_THREADS": "1",
    "TF_NUM_INTEROP_THREADS": "1",
    "TF_CPU_ALLOCATOR_USE_BFC": "true",  # tfdist's default, which the other sides get too
    "TF_CPP_MIN_LOG_LEVEL": "2",
    "CUDA_VISIBLE_DEVICES": "-1",
    "KERAS_BACKEND": "tensorflow",
}
KERAS_BACKENDS = {"jax": "jax", "keras-torch": "torch"}
# JAX does not support forking.
PRELOADED = {
    "tensorflow": ("tensorflow", "keras"),
    "keras2": ("tensorflow", "keras"),
    "torch": ("torch", "torch._dynamo"),
}


class JobError(RuntimeError):
    """A job has failed or hangs."""


@functools.cache
def forking_command(python: pathlib.Path, framework: str) -> list[str]:
    """Starts a fork server, and returns the command that runs a worker through it."""
    folder = tempfile.TemporaryDirectory(prefix="tfdist-bench-")
    atexit.register(folder.cleanup)
    address = f"{folder.name}/socket"
    program = [str(python), "-m", "scaling_sides.fork_server"]
    server = subprocess.Popen(
        [*program, "serve", address, *PRELOADED[framework]],
        stdout=subprocess.PIPE,
        env=os.environ | SETTINGS,
    )
    atexit.register(server.kill)
    if b"ready\n" not in server.stdout:
        raise JobError(f"{python} cannot import {framework}.")
    return [*program, "run", address]


class Job:
    """The processes that train one model on one side.

    Args:
        name: The side.
        model: The workload.
        python: An interpreter that has the side's framework.
        lab: The test hosts, for a side on two.
        plain_step_s: The step time of the side's baseline, which sets Horovod's cycle time.
        fork: Whether workers may be forked. Those on test hosts never are.
        launch: `DEFAULT` starts the side as its users do: by its own launcher, and not forked.

    Attributes:
        first_step_s: The time from the framework's import to the end of the first step.
        step_s: The step time of the slower process in the latest turn.
    """

    def __init__(
        self, name, model, python, lab=None, plain_step_s=None, *, fork=False, launch=PINNED
    ):
        self._name = name
        self._side = SIDES[name].launched(launch)
        self._has_own_launcher = launch == DEFAULT or self._side.is_default
        self._workers = []
        self._connections = []
        self._folder = tempfile.TemporaryDirectory(prefix="tfdist-bench-")
        self._log = pathlib.Path(self._folder.name, "log")
        address = f"{self._folder.name}/socket"
        worker = [str(python), "-m", "scaling_sides.worker"]
        if fork and not lab and not self._has_own_launcher and self._side.framework in PRELOADED:
            worker = forking_command(python, self._side.framework)
        command = [
            *self._launcher_command(python, lab, plain_step_s),
            "env",
            *(f"{key}={value}" for key, value in self._settings().items()),
            *(*worker, name, launch, model, address),
        ]
        # A socket in the file system can be reached from all test hosts.
        with socket.create_server(address, family=socket.AF_UNIX) as server:
            self._launcher = self._launch(command, lab)
            try:
                self._connect(server)
                self.first_step_s = self._finish_turn()
            except BaseException:
                self.close()
                raise
        self.step_s = math.inf

    def take_turn(self, steps: int, profile_folder: str | None = None) -> float:
        """Trains for some steps, under the profiler if given a folder, and returns `step_s`."""
        start_s = time.monotonic() + (PROFILER_START_S if profile_folder else WAKE_UP_S)
        for worker, connection in zip(self._workers, self._connections, strict=True):
            connection.send((steps, start_s, profile_folder))
            worker.resume()
        self.step_s = self._finish_turn() / steps
        return self.step_s

    def cpu_s(self) -> float:
        """Returns the mean CPU time of the workers so far."""
        return sum(sum(worker.cpu_times()[:2]) for worker in self._workers) / len(self._workers)

    def memory_gb(self) -> float:
        return sum(worker.memory_info().rss for worker in self._workers) / 1e9

    def close(self) -> None:
        for worker in self._workers:
            with contextlib.suppress(psutil.NoSuchProcess):
                worker.kill()
        try:
            self._launcher.wait(10)  # it removes its shared memory
        except subprocess.TimeoutExpired:
            self._launcher.kill()
            self._launcher.wait()
        self._folder.cleanup()

    def _settings(self):
        if self._side.is_default:
            return {name: SETTINGS[name] for name in ("PYTHONPATH", "CUDA_VISIBLE_DEVICES")}
        settings = dict(SETTINGS)
        if not self._side.has_one_thread:
            # The threads that tfdist gives itself. With more, ranks would compete for the cores.
            del settings["TF_NUM_INTEROP_THREADS"]
            share = min(max(os.cpu_count() // RANKS, 1), len(os.sched_getaffinity(0)))
            settings["OMP_NUM_THREADS"] = settings["TF_NUM_INTRAOP_THREADS"] = share
            if self._side.framework == "jax" and self._side.method == "plain":
                settings["PJRT_NPROC"] = share
        settings["KERAS_BACKEND"] = KERAS_BACKENDS.get(self._side.framework, "tensorflow")
        if self._side.method == "data-parallel":
            settings["JAX_NUM_CPU_DEVICES"] = RANKS
        if self._side.method == "ddp":
            store = f"file://{self._folder.name}/store"
            settings["STORE"] = "env://" if self._has_own_launcher else store
            settings["GLOO_SOCKET_IFNAME"] = "eth0" if self._side.hosts > 1 else "lo"
        return settings

    def _launcher_command(self, python, lab, plain_step_s):
        if self._side.method == "data-parallel":
            return []
        if self._side.is_default:
            return [str(python.with_name("tfdist")), "run", "-np", str(RANKS)]
        if self._side.method == "ddp" and self._has_own_launcher:
            return [
                str(python.with_name("torchrun")),
                *("--standalone", "--local-addr", "127.0.0.1"),  # a free port for each job
                *("--nproc-per-node", str(RANKS), "--no-python"),
            ]
        if self._side.method != "horovod":
            ranks = lab.mpirun_options(1) if lab else ["-np", str(RANKS), "--bind-to", "none"]
            no_delay = ["--prtemca", "odls_base_sigkill_timeout", "0"]
            return ["mpirun", "--allow-run-as-root", *no_delay, *ranks]

        # Each cycle takes CPU time from the model, and a step waits half a cycle for its
        # gradients. This cycle time minimizes the sum.
        cycle_s = math.sqrt(2 * HOROVOD_CYCLE_COST_S * plain_step_s)
        return [
            str(python.with_name("horovodrun")),
            *(lab.horovodrun_options(1) if lab else ["-np", str(RANKS)]),
            *("--gloo", "--cycle-time-ms", f"{1000 * cycle_s:.1f}"),
            *("--gloo-timeout-seconds", "7200", "--no-stall-check"),  # for a suspended job
        ]

    def _launch(self, command, lab):
        environ = lab.environ() if lab else dict(os.environ)
        environ["PATH"] = f"{pathlib.Path(sys.executable).parent}{os.pathsep}{environ['PATH']}"
        with self._log.open("w") as log:
            return subprocess.Popen(
                lab.command(command) if lab else command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environ,
            )

    def _connect(self, server):
        for _ in range(1 if self._side.method == "data-parallel" else RANKS):
            self._wait_for(server)
            connection = Connection(server.accept()[0].detach())
            self._connections.append(connection)
            self._workers.append(psutil.Process(self._receive(connection)))

    def _finish_turn(self):
        duration_s = max(self._receive(connection) for connection in self._connections)
        for worker in self._workers:
            worker.suspend()  # background threads would take CPU time from the next side
        return duration_s

    def _receive(self, connection):
        self._wait_for(connection)
        try:
            return connection.recv()
        except EOFError:
            time.sleep(1)  # for the launcher to forward the traceback
            raise self._error("has failed") from None

    def _wait_for(self, readable):
        for _ in range(TORCH_COMPILE_TIMEOUT_S if self._side.torch_compile else TIMEOUT_S):
            if wait([readable], timeout=1):
                return
            if self._launcher.poll() is not None:
                raise self._error("has ended")
        raise self._error("hangs")

    def _error(self, what):
        return JobError(f"{self._name} {what}:\n{self._log.read_text(errors='replace')[-4000:]}")

"""Starts the ranks of one case on the emulator, and tells them when to take a timed step."""

import contextlib
import dataclasses
import os
import pathlib
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection, wait
from typing import Any

from quick import export

from gpu_cost_parts.cases import Case, Durations, Side, SIDES, WORKLOADS

_BENCHMARKS = pathlib.Path(__file__).resolve().parents[1]
_TIMEOUT_S = 3600
_LOG_TAIL = 60


class JobError(RuntimeError):
    """A job has failed or hangs."""


class Job:
    """A job that has counted its steps. Each figure is the largest of any rank."""

    def __init__(self, case: Case, process: subprocess.Popen[bytes], server: socket.socket) -> None:
        self._case = case
        self._process = process
        self._ranks: list[Connection] = []
        for _ in range(SIDES[case.side].processes):
            self._wait_for(server)
            self._ranks.append(Connection(server.accept()[0].detach()))
        self._num_turns = 0
        self.figures = _largest(self._ask(case))

    def take_turn(self, durations: Durations) -> dict[str, float]:
        """Returns the wall time and CPU time of a step, and its bytes between hosts."""
        self._num_turns += 1
        return _largest(self._ask(durations))

    def finish(self) -> dict[str, Any]:
        """Takes the remaining turns, ends the epoch, and returns the figures of counted steps."""
        while self._num_turns < self._case.num_turns:
            self.take_turn(Durations(0))
        self.figures["epoch_bytes_to_host"] = max(self._ask("finish"))
        if self._process.wait(_TIMEOUT_S) != 0:
            raise self._error("failed after its last step")
        return self.figures

    def _ask(self, request: object) -> list[Any]:
        answers = []
        try:
            for rank in self._ranks:
                rank.send(request)
            for rank in self._ranks:
                self._wait_for(rank)
                answers.append(rank.recv())
        except (EOFError, ConnectionError):
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(10)  # for the launcher's report
            raise self._error("lost a rank") from None
        return answers

    def _wait_for(self, source: Connection | socket.socket) -> None:
        deadline_s = time.monotonic() + _TIMEOUT_S
        while not wait([source], timeout=1):
            if self._process.poll() is not None:
                raise self._error("ended early")
            if time.monotonic() > deadline_s:
                raise self._error(f"did not answer within {_TIMEOUT_S} s")

    def _error(self, what: str) -> JobError:
        log = (self._case.folder / "log").read_text(errors="replace").splitlines()
        title = f"{self._case.model} on {self._case.side} {what}:"
        return JobError("\n".join([title, *log[-_LOG_TAIL:]]))


def _largest(ranks: list[dict[str, float]]) -> dict[str, float]:
    names = dict.fromkeys(name for figures in ranks for name in figures)
    return {name: max(figures.get(name, 0) for figures in ranks) for name in names}


@contextlib.contextmanager
def start(case: Case, python: str) -> Iterator[Job]:
    """Runs a case up to its first turn. Replaces the case's folder."""
    shutil.rmtree(case.folder, ignore_errors=True)
    case.folder.mkdir(parents=True)
    side = SIDES[case.side]
    if side.revision:
        export(case.folder / "package", side.revision)
    if side.is_restart:
        with _launch(dataclasses.replace(case, num_turns=0), python) as first:
            first.finish()
    with _launch(case, python) as job:
        yield job


@contextlib.contextmanager
def _launch(case: Case, python: str) -> Iterator[Job]:
    with (
        tempfile.TemporaryDirectory() as temporary,
        socket.socket(socket.AF_UNIX) as server,
        open(case.folder / "log", "w") as log,
    ):
        address = f"{temporary}/job"
        server.bind(address)
        server.listen()
        emulator = [python, "-m", "tests.gpu.emulator"]
        worker = [python, "-m", "gpu_cost_parts.worker", address]
        process = subprocess.Popen(
            [*emulator, *_launcher(SIDES[case.side]), *worker],
            env=_environ(case),
            cwd=_BENCHMARKS.parent,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        try:
            yield Job(case, process, server)
        finally:
            _stop(process)


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(10)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _launcher(side: Side) -> list[str]:
    if side.uses_horovod:
        return ["horovodrun", "-np", str(side.processes)]
    if side.processes > 1:
        return ["tfdist", "run", "-np", str(side.processes), "--launcher", "tensorflow"]
    return []


def _environ(case: Case) -> dict[str, str]:
    side = SIDES[case.side]
    folders = [_BENCHMARKS.parent, _BENCHMARKS]
    if side.revision:
        folders.insert(0, case.folder / "package")
    cache = {"TF_XLA_FLAGS": f"--tf_xla_persistent_cache_directory={case.folder}/cache"}
    return {
        **os.environ,
        **(cache if side.is_restart else {}),
        "PYTHONPATH": os.pathsep.join(map(str, folders)),
        "PYTHONSAFEPATH": "1",  # or the working directory would come first
        "MOCKGPU_DRY_RUN": "1",
        "MOCKGPU_DEVICES": str(side.gpus),
        "MOCKGPU_GPUS_PER_HOST": str(side.gpus_per_host),
        "MOCKGPU_CAPABILITY": str(WORKLOADS[case.model].capability),
        "MOCKGPU_TRACE": "",  # adding a variable later would race with the threads that read it
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(side.gpus))),
        "TF_FORCE_GPU_ALLOW_GROWTH": "true",  # tfdist's default, so that all sides allocate alike
        "TF_USE_LEGACY_KERAS": str(int(side.uses_keras_2)),
        "OMPI_ALLOW_RUN_AS_ROOT": "1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    }

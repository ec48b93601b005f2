"""Jobs for signal tests, and helpers that watch their logs and processes."""

import contextlib
import time

import psutil

JOBS = {
    "mpi-default": "auto",
    "mpi": "mpirun",
    "mpi-elastic": "mpirun --min-np 1",
    "horovod": "horovodrun",
    "tensorflow": "tensorflow --all-output",
    "tensorflow-ssh": "tensorflow -H b,c",
}


def wait_until(condition):
    end_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end_s
        time.sleep(0.05)


def logs(folder):
    return [file.read_text().split() for file in sorted(folder.glob("[01].log"))]


def is_alive(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False

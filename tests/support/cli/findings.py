"""Builders of the facts from which findings are derived."""

import dataclasses

from tfdist.cli.facts import Facts, Trial

CURRENT = {
    "tensorflow": "2.21.0",
    "keras": "3.15.1",
    "numpy": "2.4.6",
    "mpi4py": "4.1.2",
    "openmpi": "5.0.11",
    "horovod": "0.28.1",
}
PROGRAMS = {"mpirun": "/bin/mpirun", "horovodrun": "/bin/horovodrun", "ssh": "/bin/ssh"}


def link(mtu=1500, name="eth0"):
    return {"name": name, "mtu_bytes": mtu, "rate_mbit": 1000}


def answer(sums_by, hosts=None, right=True, bytes_per_s=2e9):
    hosts = hosts or {"a": [link()]}
    return {"sums_by": sums_by, "sum_is_right": right, "hosts": hosts, "bytes_per_s": bytes_per_s}


def facts(**changes):
    trials = (
        Trial("mpirun", 1.0, answer("Open MPI v5.0.11")),
        Trial("horovodrun", 1.0, answer("Gloo")),
    )
    here = Facts("3.11.7", CURRENT, PROGRAMS, ("CPU:0",), 2, 2**30, True, (link(),), (), trials)
    return dataclasses.replace(here, **changes)

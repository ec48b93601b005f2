"""What the benchmarks between test hosts share; see tests/support/netlab.py."""

import json
import os
import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).parent.parent))

import common

from tests.support.netlab import Lab, why_not


def make_lab(hosts: int = 2, rate_mbit: float | None = None) -> Lab:
    """Some test hosts; ends the script where none can be made."""
    if why_not():
        sys.exit(f"This benchmark cannot run here: {why_not()}.")
    return Lab(hosts, rate_mbit)


def environ(lab: Lab) -> dict[str, str]:
    return {
        "PATH": f"{pathlib.Path(sys.executable).parent}{os.pathsep}{lab.environ()['PATH']}",
        "LAB_HOSTS": ",".join(lab.hosts),
        common.SHAPES: json.dumps(common.resnet50_shapes()),
        "TF_CPP_MIN_LOG_LEVEL": "3",
        "OMPI_ALLOW_RUN_AS_ROOT": "1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    }


def sent_bytes() -> int:
    """What has left this host."""
    return int(pathlib.Path("/sys/class/net/eth0/statistics/tx_bytes").read_text())

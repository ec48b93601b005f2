"""What the benchmarks between test hosts share; see tests/netlab.py."""

import json
import os
import pathlib
import sys
import time
from typing import Any

sys.path.insert(0, str(pathlib.Path(__file__).parent.parent))

import common

from tests.netlab import Lab, why_not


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


def run_on_hosts(script: str, rate_mbit: float, rounds: int, per_host: int = 1) -> Any:
    """What a script tells when two hosts run it with `--worker`."""
    with make_lab(2, rate_mbit) as lab:
        start = [
            "mpirun",
            *lab.mpirun_options(per_host),
            sys.executable,
            script,
            "--worker",
            "--rounds",
            str(rounds),
        ]
        return common.told(lab.run(start, 1800, environ(lab)))


def now() -> tuple[float, float]:
    """The time in seconds, and the megabytes that have left this host."""
    return time.perf_counter(), sent_bytes() / 1e6


def sent_bytes() -> int:
    """What has left this host."""
    return int(pathlib.Path("/sys/class/net/eth0/statistics/tx_bytes").read_text())


def make_model(strategy, optimizer):
    """A model with weights of the shapes of ResNet-50's, whose gradients cost next to nothing to
    compute.
    """
    import keras

    shapes = common.resnet50_shapes()

    class Weights(keras.layers.Layer):
        """Adds up all its weights."""

        def build(self, shape):
            self.all = [
                self.add_weight(shape=shape, initializer="zeros", name=f"w{i}")
                for i, shape in enumerate(shapes)
            ]

        def call(self, x):
            return keras.ops.mean(x) * sum(keras.ops.mean(weight) for weight in self.all) + 0 * x

    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), Weights()])
        model.compile(optimizer, "mse")
    return model

"""The program that each rank of `tfdist selftest` runs, with the checks as its arguments."""

import os
import sys
from collections.abc import Iterator, Sequence

import tensorflow as tf

from tfdist.cli.selftest.results import MODELS, Result
from tfdist.cluster.launch import COLLECTIVES, read_launch
from tfdist.strategy.hierarchical import HierarchicalStrategy


def run(strategy: HierarchicalStrategy, checks: Sequence[str]) -> Iterator[Result]:
    """Runs the checks, and yields their results.

    This is a collective: every rank must call it and exhaust the iterator.
    """
    # These modules import Keras, which may initialize TensorFlow, so they are imported late.
    from tfdist.cli.selftest import endurance, equality, speed, step_cost

    gpus = {
        tf.config.experimental.get_device_details(gpu).get("device_name")
        for gpu in tf.config.get_visible_devices("GPU")
    }
    yield Result(
        "devices",
        "measured",
        f"{', '.join(sorted(map(str, gpus))) or 'no GPU'}; {strategy.gradient_path}",
    )
    for name in checks:
        if name == "bandwidth":
            yield from speed.bandwidth(strategy)
        elif name == "scaling":
            yield from speed.scaling(strategy)
        elif name == "endurance":
            yield from endurance.check(strategy)
        elif name in MODELS:
            yield from step_cost.measure(name, strategy)
        else:
            yield equality.check(name, strategy)


def main() -> None:
    """Runs the checks in `sys.argv`; without GPUs, logical CPUs run the code that GPUs would."""
    # The rounding of TensorFloat-32 would hide small errors.
    tf.config.experimental.enable_tensor_float_32_execution(False)
    if not tf.config.list_physical_devices("GPU"):
        os.environ.setdefault(COLLECTIVES, "device")
        launch = read_launch(os.environ)
        count = 2 if launch is None or launch.size == 1 else 1
        tf.config.set_logical_device_configuration(
            tf.config.list_physical_devices("CPU")[0],
            [tf.config.LogicalDeviceConfiguration()] * count,
        )
    strategy = HierarchicalStrategy()
    for result in run(strategy, sys.argv[1:]):
        if strategy.is_chief:
            result.send()


if __name__ == "__main__":
    main()

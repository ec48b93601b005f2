"""How fast are gradients summed over the devices of one process?

    python benchmarks/devices.py                about half a minute

ResNet-50's 161 gradients, 102.2 MB, on two devices: HierarchicalStrategy, MirroredStrategy's
default, and MirroredStrategy with ReductionToOneDevice take turns. Prints medians and ratios.
Writes results/devices.json and .png.
"""

import statistics
import time

import allreduce
import common

STEPS = 9


def main() -> None:
    import tensorflow as tf

    import tfdist

    configurations = [tf.config.LogicalDeviceConfiguration()] * 2
    tf.config.set_logical_device_configuration(
        tf.config.list_physical_devices("CPU")[0], configurations
    )
    names = ["CPU:0", "CPU:1"]
    strategies = {
        "HierarchicalStrategy": tfdist.HierarchicalStrategy(),
        "MirroredStrategy": tf.distribute.MirroredStrategy(names),
        "ReductionToOneDevice": tf.distribute.MirroredStrategy(
            names, tf.distribute.ReductionToOneDevice()
        ),
    }
    steps = {name: allreduce.replicated_step(tf, strategy) for name, strategy in strategies.items()}
    times_s: dict[str, list[float]] = {name: [] for name in steps}
    for number in range(STEPS + 1):
        for name in sorted(steps, reverse=bool(number % 2)):
            begin = time.perf_counter()
            steps[name]()
            if number:  # the first traces it
                times_s[name].append(time.perf_counter() - begin)
    medians_ms = {name: 1000 * statistics.median(times) for name, times in times_s.items()}
    for name, median_ms in medians_ms.items():
        print(
            f"{name:24} {median_ms:7.1f} ms (median of {STEPS}), "
            f"{median_ms / medians_ms['HierarchicalStrategy']:5.2f} x the first"
        )
    path = common.write("devices", {"medians_ms": medians_ms, "times_s": times_s})
    common.draw_bars(
        path, "Sum of ResNet-50's gradients", "ms", {"two devices of a process": medians_ms}
    )


if __name__ == "__main__":
    main()

"""Do gradients come in reverse layer order, and would buckets planned from a measured backward pass
end sooner?

    python benchmarks/backward.py

For networks of `keras.applications`, the backward pass is run on this machine, and the time noted
at which each gradient is there. Then a sum is simulated, on a wire that takes as long for all
gradients as the backward pass: where every delay of a bucket shows. Printed is when it ends, with
the strategy's buckets and with the best that were found from the measurement: all gradients in the
order in which they came, and the threshold that suits this network. Writes
benchmarks/results/backward.json and .png.
"""

import argparse
import functools
import time

import common
import numpy as np

from tfdist.plans.buckets import plan_buckets, plan_gradients

NETWORKS = ("ResNet50", "MobileNetV2", "DenseNet121", "EfficientNetB0", "InceptionV3", "VGG16")
ROWS = 4
STEPS = 7
THRESHOLDS_BYTES = [2**power for power in range(18, 27)]
BUCKET_COST = 0.002
"""Of the backward pass: what a bucket costs beside its bytes, as 1 ms of 500."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Compares the buckets' order and sizes with a measured backward pass."
    )
    parser.add_argument("--networks", nargs="*", default=NETWORKS)
    found = {name: compare(name) for name in parser.parse_args().networks}
    for name, each in found.items():
        print(
            f"{name:16} order {each['order']:.3f}, ends at {each['planned']:.3f}, from the "
            f"measurement {each['measured']:.3f}"
        )
    path = common.write("backward", {"networks": found})
    panels = {
        name: {"as planned": each["planned"], "measured": each["measured"]}
        for name, each in found.items()
    }
    common.draw_bars(
        path,
        "The end of the sum, if it takes as long as the backward pass",
        "backward passes",
        panels,
    )


def compare(network: str) -> dict[str, float]:
    """How alike the two orders are, 1 for equal, and when the sum ends with each plan, in backward
    passes.
    """
    sizes_bytes, came = measure(network)
    dtypes = ["float32"] * len(came)
    by_time = np.argsort(-came, kind="stable")  # the last one first, as layers are
    sorted_bytes = [sizes_bytes[index] for index in by_time]
    tried = (plan_buckets(sorted_bytes, dtypes, size, 2**20, 2**20) for size in THRESHOLDS_BYTES)
    return {
        "order": float(np.corrcoef(np.argsort(by_time), np.arange(len(came)))[0, 1]),
        "planned": end(plan_gradients(sizes_bytes, dtypes), sizes_bytes, came),
        "measured": min(end(buckets, sorted_bytes, came[by_time]) for buckets in tried),
    }


def end(buckets: list[list[int]], sizes_bytes: list[int], came: np.ndarray) -> float:
    """When the last bucket has been sent: each waits for its gradients, and for the one before."""
    at = 0.0
    for bucket in buckets:
        sent = sum(sizes_bytes[index] for index in bucket) / sum(sizes_bytes)
        at = max(at, came[bucket].max()) + sent + BUCKET_COST
    return at


def measure(network: str) -> tuple[list[int], np.ndarray]:
    """The gradients' sizes, and when each is there: 0 for the first one, 1 for the last one."""
    import keras
    import tensorflow as tf

    model = getattr(keras.applications, network)(weights=None)
    variables = [variable.value for variable in model.trainable_variables]
    came_s = np.zeros(len(variables))

    def note(index: int, value: np.ndarray) -> np.ndarray:
        came_s[index] = time.perf_counter()
        return value

    @tf.function(autograph=False)
    def step(images: tf.Tensor) -> list[tf.Tensor]:
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(model(images, training=True) ** 2)
        gradients = tape.gradient(loss, variables)
        firsts = [tf.reshape(gradient, [-1])[0] for gradient in gradients]
        notes = [functools.partial(note, index) for index in range(len(firsts))]
        # Stateful functions would be called in the order in which they are written.
        return [
            tf.numpy_function(note, [first], tf.float32, stateful=False)
            for note, first in zip(notes, firsts, strict=True)
        ]

    images = tf.random.normal((ROWS, *model.input_shape[1:]))
    passes = []
    for _ in range(STEPS + 1):
        step(images)
        passes.append((came_s - came_s.min()) / np.ptp(came_s))
    return [4 * int(np.prod(variable.shape)) for variable in variables], np.median(
        passes[1:], axis=0
    )


if __name__ == "__main__":
    main()

"""Checks single operations of TensorFlow on two GPUs against the CPU, and the effect of a rounding
seed.
"""

import numpy as np
import tensorflow as tf

from tests.gpu.emulator import control

VALUES = np.random.default_rng(1).normal(size=(48, 64)).astype("float32")
SUMS = {
    "gemm": lambda x: tf.matmul(x, x, transpose_b=True),
    "convolution": lambda x: tf.nn.conv2d(
        tf.reshape(x, (2, 12, 16, 8)), tf.reshape(x[0], (2, 2, 8, 2)), 1, "SAME"
    ),
    "atomics": lambda x: tf.scatter_nd(np.arange(48)[:, None] % 2, x, (2, 64)),
}
OTHERS = {
    "wide qr": lambda x: tf.linalg.qr(x[:5, :9]).q,
    "tall qr": lambda x: tf.linalg.qr(x[:9, :5]).q,
    "sort": lambda x: tf.argsort(tf.reshape(x, [-1])),
    "where": lambda x: tf.where(x > 1),
    "cumsum": lambda x: tf.cumsum(x, axis=1),
    "integers": lambda x: tf.cast(x * 1000, tf.int64) // 7,
    "float64": lambda x: tf.sin(tf.exp(tf.cast(x, tf.float64))),
    "bfloat16": lambda x: tf.cast(tf.cast(x, tf.bfloat16), tf.float32),
    "batched gemm": lambda x: tf.reshape(x, (4, 1, 12, 64)) @ tf.reshape(x, (1, 6, 64, 8)),
}


def compute(operation, device):
    with tf.device(device):
        result = operation(tf.identity(VALUES))
    assert result.device.endswith(device)
    return result.numpy()


def main():
    control.set_jitter(100)
    for seed in (1, 0):
        control.set_rounding(seed)
        for name, operation in (SUMS | OTHERS).items():
            result = compute(operation, "GPU:0")
            np.testing.assert_allclose(
                result, compute(operation, "CPU:0"), rtol=1e-5, atol=2e-5, err_msg=name
            )
            if name in SUMS:
                assert np.array_equal(result, compute(operation, "GPU:0")), name
                assert np.array_equal(result, compute(operation, "GPU:1")) == (seed == 0), name


if __name__ == "__main__":
    main()

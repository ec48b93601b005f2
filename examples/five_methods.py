"""Combines synchronous SGD, binary-blocks all-reduce, DGC, mixed precision and LARS.

Training uses warmup and a batch size ramp.

    tfdist run -H a:2,b:1 examples/five_methods.py
        3 ranks on two hosts; about a minute on two cores
    tfdist run -H a:3,b:3 examples/five_methods.py --task text
        6 ranks
    tfdist run -np 3 examples/five_methods.py --dense
        dense LARS in float32, for comparison

The survey arXiv 1810.11787 recommends this combination. Prints the test accuracy of each epoch.
"""

import argparse

import keras
import tensorflow as tf
from characters import load_images, load_text, Split

import tfdist
from tfdist import callbacks
from tfdist.optimizers import DGC, LARS

EPOCHS = 6
FIRST_BATCH = 256
RATE = 0.1
SPARSITY = 0.99
TASKS = {"images": load_images, "text": load_text}
TRUST = {"images": 0.08, "text": 0.12}


def main() -> None:
    parser = argparse.ArgumentParser(description="Trains with five methods at once.")
    parser.add_argument("--task", choices=list(TASKS), default="images")
    parser.add_argument("--dense", action="store_true", help="LARS without DGC")
    parser.add_argument(
        "--policy", default="mixed_float16", help="mixed_bfloat16 is faster on CPUs"
    )
    options = parser.parse_args()
    tfdist.distribute(algorithm="binary_blocks")
    keras.mixed_precision.set_global_policy("float32" if options.dense else options.policy)
    keras.utils.set_random_seed(0)
    train, test = TASKS[options.task]()
    model = network(train)
    model.compile(
        (dense if options.dense else sparse)(options.task),
        "sparse_categorical_crossentropy",
        metrics=["accuracy"],
    )
    fit(model, train, test)


def dense(task: str) -> LARS:
    return LARS(RATE, trust_coefficient=TRUST[task])


def sparse(task: str, sparsity: float = SPARSITY) -> DGC:
    return DGC(
        RATE,
        sparsity=sparsity,
        rampup=(),
        values="float16",
        flush_momentum=True,
        trust_coefficient=TRUST[task],
    )


def network(train: Split, width: int = 256) -> keras.Model:
    hidden = [
        keras.layers.Dense(width, activation="relu", kernel_initializer="he_normal")
        for _ in range(2)
    ]
    last = keras.layers.Dense(int(train[1].max()) + 1, activation="softmax", dtype="float32")
    return keras.Sequential([keras.Input(train[0].shape[1:]), *hidden, last])


def fit(
    model: keras.Model,
    train: Split,
    test: Split,
    *extra: keras.callbacks.Callback,
    batch_size: int = FIRST_BATCH,
) -> None:
    batches = tfdist.data.rampable(
        tf.data.Dataset.from_tensor_slices(train).shuffle(len(train[0])), batch_size
    ).prefetch(2)
    tests = tf.data.Dataset.from_tensor_slices(test).batch(2500)
    schedule = [
        callbacks.LearningRateWarmup(1),
        callbacks.BatchSizeRamp({2: 2, 4: 2}),
        callbacks.CosineAnnealing(EPOCHS),
    ]
    model.fit(
        batches,
        epochs=EPOCHS,
        validation_data=tests,
        shuffle=False,
        verbose=2,
        callbacks=[*schedule, *extra],
    )


if __name__ == "__main__":
    main()

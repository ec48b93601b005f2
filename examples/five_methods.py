"""Trains on Fashion-MNIST with synchronous SGD, binary blocks, DGC, mixed precision and LARS.

    tfdist run -np 3 examples/five_methods.py
    tfdist run -H a:2,b:1 examples/five_methods.py
    tfdist run -np 3 examples/five_methods.py --dense    LARS in float32, for comparison

The survey arXiv 1810.11787 recommends this combination.
"""

import argparse
import math

import fashion_mnist
import keras

import tfdist
from tfdist.callbacks import CosineAnnealing, LearningRateWarmup
from tfdist.optimizers import DGC, LARS

EPOCHS = 12
BATCH_SIZE = 512


def main() -> None:
    parser = argparse.ArgumentParser(description="Trains with five methods at once.")
    parser.add_argument("--dense", action="store_true", help="LARS without DGC")
    parser.add_argument("--policy", default="mixed_float16")
    options = parser.parse_args()
    tfdist.distribute(algorithm="binary_blocks")
    keras.mixed_precision.set_global_policy("float32" if options.dense else options.policy)
    keras.utils.set_random_seed(0)

    (x, y), test = fashion_mnist.load_data()
    updates = EPOCHS * math.ceil(len(x) / BATCH_SIZE)
    trust_coefficient = 5 / math.sqrt(updates)
    if options.dense:
        optimizer = LARS(0.1, trust_coefficient=trust_coefficient)
    else:
        optimizer = DGC(
            0.1,
            trust_coefficient=trust_coefficient,
            sparsity=min(0.999, 1 - 10 / updates),
            rampup_steps=updates // 12,
            dense_below=1024,
            flush_momentum=True,
            values="float16",
        )

    model = fashion_mnist.residual_network(fashion_mnist.batch_norm_momentum(updates))
    loss = "sparse_categorical_crossentropy"
    model.compile(optimizer, loss, metrics=["accuracy"], jit_compile=True)
    schedule = [LearningRateWarmup(EPOCHS / 5), CosineAnnealing(EPOCHS)]
    model.fit(x, y, batch_size=BATCH_SIZE, epochs=EPOCHS, callbacks=schedule)
    model.evaluate(*test, batch_size=1000)


if __name__ == "__main__":
    main()

"""Trains the runs that its arguments give as JSON, and prints their results."""

import json
import math
import sys

import common
import fashion_mnist
import keras

import tfdist
from accuracy_parts import wordnet
from accuracy_parts.runs import BASE_BATCH, Run, SPARSE_METHODS
from tfdist import callbacks
from tfdist.comm.process_group import group_of
from tfdist.comm.step_clock import StepClock
from tfdist.optimizers import DGC, LARS

IMAGE_NETWORKS = {"residual": fashion_mnist.residual_network, "plain": fashion_mnist.plain_network}
HELD_OUT = 10_000
RAMP_GROWTH = 4


def create_optimizer(run: Run, updates: int) -> keras.optimizers.Optimizer:
    sparse = {"flush_momentum": True, "rampup_steps": updates // run.epochs, "dense_below": 1024}
    if run.method == "dgc":
        return DGC(run.value, **sparse)
    if run.method == "dgc_guide":
        return DGC(run.value, sparsity=min(0.999, 1 - 10 / updates), **sparse)
    if run.method == "five_methods":
        return DGC(0.1, trust_coefficient=run.value, values="float16", **sparse)
    if run.method in ("lars", "lars_lagging"):
        return LARS(0.1, trust_coefficient=run.value)
    if run.network == "transformer_adam":
        return keras.optimizers.Adam(run.value)
    return keras.optimizers.SGD(run.value, momentum=0.9)


def create_callbacks(run: Run) -> list[keras.callbacks.Callback]:
    if run.method.startswith("recipe_"):
        return [callbacks.LargeBatch(run.method.removeprefix("recipe_"), BASE_BATCH)]
    decay = callbacks.CosineAnnealing(run.epochs)
    warmup = callbacks.LearningRateWarmup(run.epochs / 5)
    if run.method in ("sgd", "adam"):
        return [decay]
    if run.method == "scaling":
        return [callbacks.LearningRateScaling(BASE_BATCH), warmup, decay]
    if run.method == "ramp":
        return [warmup, callbacks.BatchSizeRamp(decay, max_batch_size=run.batch_size)]
    return [warmup, decay]


def train(run: Run) -> dict[str, float]:
    has_images = run.network in IMAGE_NETWORKS
    (x, y), held_out = (fashion_mnist if has_images else wordnet).load_data()
    if run.split == "validation":
        (x, y), held_out = (x[:-HELD_OUT], y[:-HELD_OUT]), (x[-HELD_OUT:], y[-HELD_OUT:])
    updates = run.epochs * math.ceil(len(x) / run.batch_size)
    keras.utils.set_random_seed(run.seed)
    policy = "mixed_float16" if run.method == "five_methods" else "float32"
    keras.mixed_precision.set_global_policy(policy)
    has_default = run.method == "lars_lagging" or run.method.startswith("recipe_")
    momentum = 0.99 if has_default else fashion_mnist.batch_norm_momentum(updates)
    model = IMAGE_NETWORKS[run.network](momentum) if has_images else wordnet.transformer()
    model.compile(
        create_optimizer(run, updates),
        "sparse_categorical_crossentropy",
        metrics=["accuracy"],
        jit_compile=policy != "float32",  # without XLA, float16 is many times slower on CPUs
        # The smallest steps would spend half of their time in Python.
        steps_per_execution=25 if run.batch_size == BASE_BATCH else 1,
    )

    clock = StepClock()
    sent = []
    counter = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: sent.append(clock.read()[-1]))
    if run.ranks > 1:
        group_of(model.distribute_strategy).measure_steps(clock)
    first_batch = run.batch_size // RAMP_GROWTH if run.method.endswith("ramp") else run.batch_size
    listed = [*create_callbacks(run), counter]
    model.fit(x, y, first_batch, run.epochs, verbose=0, callbacks=listed)
    result = {
        "accuracy": round(100 * model.evaluate(*held_out, batch_size=1000, verbose=0)[1], 2),
        "updates": int(model.optimizer.iterations.numpy()),
    }
    if run.ranks > 1:
        result["gradient_bytes"] = sum(weight.numpy().nbytes for weight in model.trainable_weights)
        result["bytes_per_step"] = round(sent[-1] / updates)
        result["last_bytes_per_step"] = round((sent[-1] - sent[-2]) * run.epochs / updates)
    return result


def main() -> None:
    runs = [Run(*json.loads(argument)) for argument in sys.argv[1:]]
    if runs[0].method in SPARSE_METHODS:
        tfdist.distribute(algorithm="binary_blocks")
    for run in runs:
        tfdist.rank_zero_only(common.print_result)(run._asdict() | train(run))


if __name__ == "__main__":
    main()

"""Lets Spark's `MirroredStrategyRunner` train on two slots, and compares their weights with those
of one plain process.

    pip install '.[tensorflow-cpu,spark]'
    python tests/system/run_spark.py

Needs Java. Takes about a minute on two cores. Ends with code 1 if anything is wrong.
"""

import os
import shutil
import sys
import tempfile

import numpy as np

SLOTS = 2
TOLERANCE = 1e-5


def main():
    """Compares what the two ranks return."""
    if shutil.which("java") is None:
        print("spark-test: skipped, since Spark needs Java")
        return
    from pyspark.sql import SparkSession
    from spark_tensorflow_distributor import MirroredStrategyRunner

    spark = (
        SparkSession.builder.master(f"local[{SLOTS}]")
        .config("spark.driver.host", "127.0.0.1")
        .getOrCreate()
    )
    try:
        runner = MirroredStrategyRunner(num_slots=SLOTS, use_gpu=False, use_custom_strategy=True)
        rank, size, weights = runner.run(train)
    finally:
        spark.stop()
    off = np.abs(weights - fit()).max()
    print(f"Spark, rank {rank} of {size}: weights differ by {off:.1e} from those of one process")
    if size != SLOTS or off > TOLERANCE:
        sys.exit(f"There must be {SLOTS} ranks, and weights equal within {TOLERANCE}.")


def train():
    """The training function of a Keras user."""
    import tfdist

    strategy = tfdist.distribute()
    return strategy.rank, strategy.size, fit()


def fit():
    """Trains a model by plain Keras, and returns its weights in one array."""
    import keras

    keras.utils.set_random_seed(0)
    x = np.random.default_rng(0).normal(size=(96, 4)).astype("float32")
    model = keras.Sequential(
        [keras.Input((4,)), keras.layers.Dense(8, activation="tanh"), keras.layers.Dense(1)]
    )
    model.compile(keras.optimizers.Adam(0.01), "mse")
    model.fit(x, x.sum(1, keepdims=True), batch_size=32, epochs=3, shuffle=False, verbose=0)
    return np.concatenate([weight.ravel() for weight in model.get_weights()])


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        os.environ["XDG_STATE_HOME"] = folder  # for the key file
        main()

"""What it costs that a checkpoint derives its state and summarizes its data, against 1.4.0.

    python benchmarks/checkpoint_overhead.py      about 9 minutes; needs 12 GB of memory

Each round starts one process for each version, in alternating order. It takes the median pause of
nine saves for two models, and the time from `fit` to the end of its first step for two inputs.
"""

import argparse
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import common
import numpy as np
import quick

BASELINE = "9366ee7e"
SAVES = 9
WIDTHS = {"Pause of a save, 0.2 MB": 36, "Pause of a save, 160 MB": 1054}
ARRAY_SHAPE = (50_000, 50_000)  # 10 GB
FILES = 100_000


def build(inputs: int, width: int, layers: int):
    import keras

    hidden = (keras.layers.Dense(width, "tanh") for _ in range(layers))
    model = keras.Sequential([keras.Input((inputs,)), *hidden])
    model.compile(keras.optimizers.Adam(1e-5), "mse")
    return model


def pause_s(width: int) -> float:
    import keras

    from tfdist.callbacks import CheckpointAndResume

    pauses = []

    class Timed(CheckpointAndResume):
        def on_train_batch_begin(self, batch, logs=None):
            self.wait()
            start_s = time.perf_counter()
            super().on_train_batch_begin(batch, logs)
            pauses.append(time.perf_counter() - start_s)

    class Losses(keras.callbacks.Callback):
        def on_train_begin(self, logs=None):
            self.losses = []

        def on_train_batch_end(self, batch, logs=None):
            self.losses.append(logs["loss"])

    x = np.ones((2 * SAVES + 4, width), "float32")
    with tempfile.TemporaryDirectory() as folder:
        callbacks = [Timed(folder, every_steps=1), Losses()]
        build(width, width, 12).fit(x, x, batch_size=2, verbose=0, callbacks=callbacks)
    return statistics.median(pauses[1:-1])


def first_step_s(model, *data, **arguments) -> float:
    import keras

    from tfdist.callbacks import CheckpointAndResume

    def stop(batch, logs):
        raise InterruptedError(time.perf_counter() - start_s)

    with tempfile.TemporaryDirectory() as folder:
        callbacks = [
            CheckpointAndResume(folder),
            keras.callbacks.LambdaCallback(on_train_batch_end=stop),
        ]
        start_s = time.perf_counter()
        try:
            model.fit(*data, verbose=0, callbacks=callbacks, **arguments)
        except InterruptedError as ended:
            return ended.args[0]
    raise AssertionError("No step has run.")


def work(files: pathlib.Path) -> dict[str, float]:
    import tensorflow as tf

    import tfdist

    tfdist.distribute()
    times_s = {name: pause_s(width) for name, width in WIDTHS.items()}
    names = [str(files / f"{number}.bin") for number in range(FILES)]
    rows = tf.data.Dataset.from_tensor_slices(names).map(
        lambda name: (
            (tf.ensure_shape(tf.io.decode_raw(tf.io.read_file(name), tf.float32), [4]),) * 2
        )
    )
    times_s["First step, 100,000 files"] = first_step_s(
        build(4, 4, 1), rows.batch(32), shuffle=False
    )
    # Keras would copy a NumPy array into a tensor, in twice the memory.
    x, y = tf.ones(ARRAY_SHAPE), tf.ones((ARRAY_SHAPE[0], 4))
    times_s["First step, 10 GB of arrays"] = first_step_s(build(ARRAY_SHAPE[1], 4, 1), x, y)
    return times_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--worker", type=pathlib.Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        common.print_result(work(options.worker))
        return

    times_s: dict[str, dict[str, list[float]]] = {}
    with tempfile.TemporaryDirectory(prefix="tfdist-bench-") as folder:
        trees = {side: pathlib.Path(folder, side) for side in ("current", "baseline")}
        quick.export(trees["current"], None)
        quick.export(trees["baseline"], BASELINE)
        files = pathlib.Path(folder, "files")
        files.mkdir()
        for number in range(FILES):
            (files / f"{number}.bin").write_bytes(bytes(16))
        for number in range(options.rounds):
            for side in sorted(trees, reverse=number % 2):
                script = trees[side] / "benchmarks/checkpoint_overhead.py"
                command = [sys.executable, str(script), "--worker", str(files)]
                output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
                for case, seconds in common.parse_result(output).items():
                    times_s.setdefault(case, {}).setdefault(side, []).append(seconds)
    common.write("checkpoint_overhead", {"times_s": times_s})
    common.print_over_baseline(times_s)


if __name__ == "__main__":
    main()

"""Checks `TrainingReport` against planted delays, and measures what it adds to a step.

    sudo python benchmarks/report.py

Two ranks on two test hosts train with one planted delay at a time. Then one process takes turns
with and without the report, on a model whose step takes about 10 ms.
"""

import argparse
import pathlib
import re
import sys
import tempfile
import time

import common
import hosts

RATE_MBIT = 100
DELAY_S = 0.05  # per step
STEPS = 8  # per epoch, with a planted delay
TIMED_STEPS = 150
CAUSES = ("input", "callback", "save", "validation", "rank", "link")


def main() -> None:
    parser = argparse.ArgumentParser(description="Checks and times the training report.")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--pages", help="an absolute folder in which to keep the reports")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="tfdist-bench-") as scratch:
        folder = pathlib.Path(options.pages or scratch)
        if options.worker:
            plant_all(folder)
            return
        with hosts.make_lab(2, RATE_MBIT) as lab:
            worker = [sys.executable, __file__, "--worker", "--pages", str(folder)]
            output = lab.run(["mpirun", *lab.mpirun_options(1), *worker], 600, hosts.environ(lab))
        planted = common.parse_result(output)
        print(planted, flush=True)
        steps_s = time_steps(folder / "overhead", options.rounds)
    print(steps_s)
    common.write("report", {"planted": planted, "steps_s": steps_s})


def build(width: int, depth: int):
    import keras

    hidden = [keras.layers.Dense(width, "relu") for _ in range(depth)]
    model = keras.Sequential([keras.Input((8,)), *hidden, keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    return model


def batches(steps: int, size: int, delay_s: float = 0.0):
    import tensorflow as tf

    def delay(x, y):
        slept = tf.numpy_function(lambda x: time.sleep(delay_s) or x, [x], tf.float32)
        return tf.ensure_shape(slept, x.shape), y

    data = tf.data.Dataset.from_tensors((tf.ones((size, 8)), tf.ones((size, 1)))).repeat(steps)
    return data.map(delay) if delay_s else data


def plant_all(folder: pathlib.Path) -> None:
    import tfdist

    strategy = tfdist.distribute()
    results = {cause: plant(cause, strategy.rank, folder / cause) for cause in CAUSES}
    if strategy.is_chief:
        common.print_result(results)


def plant(cause: str, rank: int, folder: pathlib.Path) -> dict[str, object]:
    """Returns the headline, and the sum of the parts over the time that the script sees."""
    import keras

    from tfdist.callbacks import TrainingReport
    from tfdist.callbacks._parts.report.history import History

    class Upload(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            time.sleep(DELAY_S)

    # The large model's gradients take 80 ms on the link.
    model = build(500, 2) if cause == "link" else build(8, 1)
    callbacks = [Upload()] if cause == "callback" or (cause, rank) == ("rank", 1) else []
    if cause == "save":
        model.save_weights = lambda *args, **kwargs: time.sleep(STEPS * DELAY_S)
        path = str(folder / "model.weights.h5")
        callbacks = [keras.callbacks.ModelCheckpoint(path, save_weights_only=True)]
    data = batches(STEPS, 16, DELAY_S if cause == "input" else 0.0)
    validation = batches(STEPS, 16, DELAY_S) if cause == "validation" else None
    report = TrainingReport(folder)
    callbacks.append(report)
    start_s = time.perf_counter()
    model.fit(
        data, epochs=4, shuffle=False, verbose=0, validation_data=validation, callbacks=callbacks
    )
    wall_s = time.perf_counter() - start_s
    if rank:
        return {}
    return {
        "headline": re.findall("<h1>(.*)</h1>", (folder / "report.html").read_text())[0],
        "wall_s": wall_s,
        "parts_s": sum(History.from_state(report.get_state()).total().values()),
    }


def time_steps(folder: pathlib.Path, rounds: int) -> dict[str, list[float]]:
    """Returns the wall time per step of a second epoch, with and without the report."""
    import keras

    import tfdist

    tfdist.distribute()
    model = build(512, 4)

    def step_s(size: int, steps: int, *callbacks: keras.callbacks.Callback) -> float:
        ends_s = []
        timer = keras.callbacks.LambdaCallback(
            on_epoch_end=lambda epoch, logs: ends_s.append(time.perf_counter())
        )
        data = batches(steps, size)
        model.fit(data, epochs=2, shuffle=False, verbose=0, callbacks=[*callbacks, timer])
        return (ends_s[1] - ends_s[0]) / steps

    size = 128
    for _ in range(2):  # finds this machine's batch size for a step of 10 ms
        size = max(1, round(size * 0.01 / step_s(size, 30)))
    steps_s = {"without": [], "with": []}
    order = list(steps_s)
    for _ in range(rounds):
        for side in order:
            report = [tfdist.callbacks.TrainingReport(folder)] if side == "with" else []
            steps_s[side].append(step_s(size, TIMED_STEPS, *report))
        order.reverse()
    return steps_s


if __name__ == "__main__":
    main()

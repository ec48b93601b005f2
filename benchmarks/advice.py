"""Is the setting that `tfdist plan --advise` names the fastest one?

    sudo python benchmarks/advice.py            about 20 minutes

Two test hosts with one process each train two small models by `fit`, on three networks, with each setting that the
planner knows, in turns. The planner is asked as a user asks it, in a job on the same hosts, and told how long a step takes on one
that trains alone. Printed is how much longer a step takes with what it advises than with what was the fastest; at most 1.10 x is
wanted. Times are means over whole rounds of what exchanges every 8 or 50 steps. Writes results/advice.json and .png, where a run of
some models or rates replaces only these.
"""

import argparse
import json
import pathlib
import statistics
import sys
import time

import common
import hosts

RATES_MBIT = {"100 Mbit/s": 100, "1 Gbit/s": 1000, "unshaped": None}
MODELS = ("dense", "conv")
SETTINGS = (
    "",
    "shard_optimizer=True",
    "compression='bf16'",
    "compression='int8'",
    "compression='powersgd'",
    "sync=tfdist.sync.LocalSGD(8)",
    "sync=tfdist.sync.BoundedStaleness(3)",
    "sync=tfdist.sync.DiLoCo(50)",
)
ROWS = 32
"""Of a batch, on each host."""


def main() -> None:
    parser = argparse.ArgumentParser(description="Compares the planner's advice with measurements.")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--models", nargs="*", choices=MODELS, default=MODELS)
    parser.add_argument("--rates", nargs="*", choices=RATES_MBIT, default=list(RATES_MBIT))
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(options.worker, options.rounds)
        return
    file = common.RESULTS / "advice.json"
    found = json.loads(file.read_text())["found"] if file.exists() else {}
    with hosts.make_lab() as lab:
        for rate in options.rates:
            lab.set_rate(RATES_MBIT[rate])
            for model in options.models:
                found[f"{model}, {rate}"] = compare(lab, model, options.rounds)
                report(f"{model}, {rate}", found[f"{model}, {rate}"])
    path = common.write("advice", {"found": found})
    panels = {f"{name}: {each['advised'] or 'as it is'}": each["measured_ms"] for name, each in found.items()}
    common.draw_bars(path, "A step with each setting, and what the planner advises", "ms", panels)


def compare(lab: hosts.Lab, model: str, rounds: int) -> dict:
    """What was measured of each setting, and what the planner says."""
    environ, start = hosts.environ(lab), ["mpirun", *lab.mpirun_options(1)]
    file = pathlib.Path(lab.environ()["TMPDIR"]) / f"{model}.keras"
    worker = [sys.executable, __file__, "--worker", str(file), "--rounds", str(rounds)]
    measured = common.told(lab.run([*start, *worker], 1200, environ))
    about = ["--step-s", str(measured["alone_ms"] / 1000), "--spread-s", str(measured["spread_ms"] / 1000), "--slots", "1"]
    asked = ["tfdist", "plan", str(file), "--advise", "--json", "--devices-per-host", "1", "--max-devices", "2", *about]
    output = lab.run([*start, *asked], 300, environ)
    advice = json.loads(output[output.index("{\n") : output.rindex("}") + 1])["advice"]
    medians_ms = {write: statistics.median(times_ms) for write, times_ms in measured["times_ms"].items()}
    return {
        **measured,
        "measured_ms": {write or "as it is": value for write, value in medians_ms.items()},
        "predicted_ms": {each["write"] or "as it is": 1000 * each["step_s"] for each in advice["settings"]},
        "advised": advice["advised"],
        "ratio": medians_ms[advice["advised"]] / min(medians_ms.values()),
    }


def report(name: str, found: dict) -> None:
    print(f"{name}: {found['advised'] or 'as it is'}, {found['ratio']:.2f} x the fastest", end="")
    print(f" (alone {found['alone_ms']:.1f} ms, spread {found['spread_ms']:.1f})")
    for write, value in found["measured_ms"].items():
        print(f"    {write:37} {value:8.1f} ms, predicted {found['predicted_ms'][write]:8.1f}", flush=True)


# On the hosts ---------------------------------------------------------------------------------------------------------------


def work(file: str, rounds: int) -> None:
    import keras
    import numpy as np
    import tensorflow as tf

    import tfdist

    def build():
        if "dense" in pathlib.Path(file).name:
            layers = [keras.Input((512,)), *(keras.layers.Dense(512, "relu") for _ in range(10))]
        else:
            sizes = (16, 32, 64, 64)
            layers = [keras.Input((32, 32, 3)), *(keras.layers.Conv2D(size, 3, 2, "same", activation="relu") for size in sizes)]
            layers += [keras.layers.Flatten(), keras.layers.Dense(256, "relu")]
        return keras.Sequential([*layers, keras.layers.Dense(1)])

    def steps_ms(model, rows, every=8):
        """The time of each step from a first exchange to a second one."""
        x, y = np.ones((rows, *model.input_shape[1:]), "float32"), np.ones((rows, 1), "float32")
        ends_s = []
        note = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: ends_s.append(time.perf_counter()))
        data = tf.data.Dataset.from_tensors((x, y)).repeat(2 * every)
        model.fit(data, verbose=0, callbacks=[note])
        return 1000 * np.diff(ends_s[every - 1 :])

    def every(write):
        """After how many steps a setting begins anew."""
        return 50 if "DiLoCo" in write else 8 if "sync" in write else 4

    def make(write):
        strategy = tfdist.HierarchicalStrategy(["CPU:0"], **eval(f"dict({write})", {"tfdist": tfdist}))
        with strategy.scope():
            model = build()
            model.compile(keras.optimizers.SGD(1e-6, momentum=0.9), "mse")
        return model

    alone = tfdist.HierarchicalStrategy(["CPU:0"], communicator="local")
    together = tfdist.HierarchicalStrategy(["CPU:0"])
    with alone.scope():
        local = build()
        local.compile(keras.optimizers.SGD(1e-6, momentum=0.9), "mse")
    if together.rank == 0:
        local.save(file)
    models = {write: make(write) for write in SETTINGS}
    times_ms, alone_ms = {write: [] for write in SETTINGS}, []
    for number in range(rounds + 1):
        mine_ms = steps_ms(local, ROWS, 16)
        found_ms = {write: float(steps_ms(model, 2 * ROWS, every(write)).mean()) for write, model in models.items()}
        if number:  # the first traces the steps
            alone_ms += mine_ms.tolist()
            for write, each_ms in found_ms.items():
                times_ms[write].append(each_ms)
    everyone_ms = together.extended.group.all_gather_stacked(np.array(alone_ms))
    if together.rank == 0:
        about = {"alone_ms": float(everyone_ms.mean()), "spread_ms": float(everyone_ms.std())}
        common.tell({**about, "times_ms": times_ms})


if __name__ == "__main__":
    main()

"""Does `tfdist plan --advise` predict the step time of each setting, and name the fastest?

    sudo python benchmarks/advice.py                                           about 7 minutes
    # The cases that the planner's constants were fitted to:
    sudo python benchmarks/advice.py --models dense conv wide --rates 1000 0

Two test hosts with one process each train small models by `fit`, on several networks, with each
setting in turns. The command runs in the same job, and is told how long a step takes on a host that
trains alone. Prints the error of each prediction. Times are medians over rounds of the mean step.
Writes results/advice.json, where a run replaces only its own cases.
"""

import argparse
import concurrent.futures
import contextlib
import functools
import io
import json
import os
import pathlib
import statistics
import sys
import time

import common
import hosts

MODELS = {  # the shape of a sample, filters, dense layers, and samples on each host
    "dense": ((512,), (), (512,) * 10, 32),
    "conv": ((32, 32, 3), (16, 32, 64, 64), (256,), 32),
    "wide": ((1024,), (), (1024, 1024), 64),
    "tapered": ((784,), (), (640, 448, 256), 96),
    "filters": ((24, 24, 3), (48, 96, 128), (192,), 24),
}
SETTINGS = {
    "default": "",
    **{name: f"compression={name!r}" for name in ("bf16", "fp16", "int8", "powersgd")},
    "dgc": "optimizer=tfdist.optimizers.DGC(flush_momentum=True)",
    "sharded": "shard_optimizer=True",
    "sharded+int8": "shard_optimizer=True, compression='int8'",
    "local": "sync=tfdist.sync.LocalSGD(8)",
    "local+int8": "sync=tfdist.sync.LocalSGD(8), compression='int8'",
    "stale": "sync=tfdist.sync.BoundedStaleness(3)",
    "diloco": "sync=tfdist.sync.DiLoCo(50)",
}


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Compares the planner's predictions with measurements."
    )
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=["tapered", "filters"])
    parser.add_argument(
        "--rates", nargs="+", type=int, default=[300, 2000], help="in Mbit/s; 0 is unshaped"
    )
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=list(SETTINGS))
    parser.add_argument("--worker", type=pathlib.Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        for model in options.models:
            work(options, model)
        return
    os.environ[common.SHAPES] = "[]"  # not needed, and slow to find
    with concurrent.futures.ThreadPoolExecutor() as pool, hosts.make_lab() as lab:
        request = pathlib.Path(lab.environ()["TMPDIR"]) / "request.json"
        start = [
            "mpirun",
            *lab.mpirun_options(1),
            sys.executable,
            __file__,
            *sys.argv[1:],
            "--worker",
            str(request),
        ]
        job = pool.submit(lab.run, start, 3600, hosts.environ(lab))
        while not job.done():
            time.sleep(0.1)
            if request.exists():
                action, *arguments = json.loads(request.read_text())
                {"set_rate": lab.set_rate, "keep": keep}[action](*arguments)
                request.unlink()
        job.result()


def keep(case: str, times_ms: dict[str, list[float]], printed: dict) -> None:
    """Stores a case, with all that the planner's prediction depends on."""
    advice = printed["advice"]
    file = common.RESULTS / "advice.json"
    predicted = {
        name: setting
        for setting in advice["settings"]
        for name in times_ms
        if SETTINGS[name] == setting["write"]
    }
    measured_ms = {name: statistics.median(times_ms[name]) for name in predicted}
    first = min(predicted, key=lambda name: predicted[name]["step_s"])
    print(
        f"{case}: {first} is predicted fastest, and takes "
        f"{measured_ms[first] / min(measured_ms.values()):.2f} x the fastest"
    )
    for name, ms in measured_ms.items():
        step, low, high = (1000 * predicted[name][key] for key in ("step_s", "low_s", "high_s"))
        print(
            f"    {name:13} {ms:6.1f} ms, predicted {step:6.1f} ({low:.1f} to {high:.1f}), "
            f"{step / ms - 1:+.0%}",
            flush=True,
        )
    result = {"times_ms": times_ms, "measured_ms": measured_ms, "network": printed["network"]}
    result["predicted_ms"] = {name: 1000 * setting["step_s"] for name, setting in predicted.items()}
    result |= {key: advice[key] for key in ("advised", "job", "compressions")}
    common.write(
        "advice",
        {
            "found": (json.loads(file.read_text())["found"] if file.exists() else {})
            | {case: result}
        },
    )


# On the hosts -------------------------------------------------------------------------------------


def work(options: argparse.Namespace, name: str) -> None:
    import keras
    import numpy as np
    import tensorflow as tf

    import tfdist
    from tfdist.cli.app import app
    from tfdist.cli.sources import costs

    # Traced once for a model, and timed anew for each network.
    costs.trace_probes = functools.cache(costs.trace_probes)
    shape, filters, widths, batch_size = MODELS[name]
    group = tfdist.HierarchicalStrategy(["CPU:0"]).extended.group

    def ask(*request):
        """Sends a request to the process outside the hosts, so one traced job serves all rates."""
        if group.rank == 0:
            options.worker.with_suffix(".new").write_text(json.dumps(request))
            options.worker.with_suffix(".new").rename(options.worker)
            while options.worker.exists():
                time.sleep(0.02)
        group.barrier(lambda: "ask")

    def make(write):
        is_dgc = write == SETTINGS["dgc"]
        strategy = tfdist.HierarchicalStrategy(
            ["CPU:0"], **({} if is_dgc else eval(f"dict({write})", {"tfdist": tfdist}))
        )
        with strategy.scope():
            layers = [
                keras.layers.Conv2D(size, 3, 2, "same", activation="relu") for size in filters
            ]
            layers += [
                keras.layers.Flatten(),
                *(keras.layers.Dense(size, "relu") for size in widths),
            ]
            model = keras.Sequential([keras.Input(shape), *layers, keras.layers.Dense(1)])
            dgc = functools.partial(tfdist.optimizers.DGC, rampup=(), flush_momentum=True)
            model.compile((dgc if is_dgc else keras.optimizers.SGD)(1e-6, momentum=0.9), "mse")
        x = np.random.default_rng(0).standard_normal(
            (strategy.size * batch_size, *shape), "float32"
        )
        # Whole rounds of a sync policy are timed, and stale gradients once their queue is full.
        skipped, timed = (1, 50) if "DiLoCo" in write else (5, 8) if "Stale" in write else (2, 8)
        data = tf.data.Dataset.from_tensors((x, np.ones((len(x), 1), "float32"))).repeat(
            skipped + timed + 1
        )
        return model, data, skipped

    def steps_ms(model, data, skipped):
        ends_s = []
        note = keras.callbacks.LambdaCallback(
            on_train_batch_end=lambda batch, logs: ends_s.append(time.perf_counter())
        )
        model.fit(data, verbose=0, callbacks=[note])
        return 1000 * np.diff(ends_s[skipped - 1 : -1])

    ask("set_rate", None)
    alone = make("communicator='local'")
    sides = {setting: make(SETTINGS[setting]) for setting in options.settings}
    file = options.worker.with_name(f"{name}.keras")
    if group.rank == 0:
        alone[0].save(file)
    for model, data, _ in (alone, *sides.values()):
        steps_ms(model, data.take(3), 1)  # traced
    for rate in options.rates:
        ask("set_rate", rate or None)
        times_ms = {setting: [] for setting in sides}
        alone_ms = []
        for _ in range(options.rounds):
            alone_ms.append(group.all_gather_stacked(steps_ms(*alone)))
            for setting, side in sides.items():
                times_ms[setting].append(float(steps_ms(*side).mean()))
        step_s, spread_s = (
            str(np.median(statistic(alone_ms, axis=(1, 2))) / 1000)
            for statistic in (np.mean, np.std)
        )
        about = [
            "--step-s",
            step_s,
            "--spread-s",
            spread_s,
            "--slots",
            "1",
            "--devices-per-host",
            "1",
            "--max-devices",
            "2",
        ]
        with contextlib.redirect_stdout(io.StringIO()) as output:
            app(["plan", str(file), "--advise", "--json", *about], standalone_mode=False)
        ask(
            "keep",
            f"{name}, {f'{rate} Mbit/s' if rate else 'unshaped'}",
            times_ms,
            json.loads(output.getvalue() or "{}"),
        )


if __name__ == "__main__":
    main()

"""How much memory does a rank need, as the operating system sees it?

    python benchmarks/memory.py    all cases, about 20 minutes; Linux only
    python benchmarks/memory.py train --modes replicated shard_optimizer        some of them
    python benchmarks/memory.py train --layers 10 --width 1280 --optimizer rmsprop
        --batch-size 2048 --ranks 2 --input repeated

train     Dense layers in each mode: the peak while building, training, saving within `fit`, and
          after it, when rank 0 alone saves.
limit     Which modes train within `--limit-mb`; a job is ended once a rank exceeds that.
startup   An embedding table with and without `tfdist.distribute()`: the peak, and the time until
          the first step has ended.

All figures are the peak resident memory (VmHWM) of one phase, in MB above a process that has
imported TensorFlow and created its strategy. They include the input: with arrays, `x_mb` and a
tensor of that size for each of x and y. Each case replaces its entry in
benchmarks/results/memory.json.
"""

import argparse
import json
import pathlib
import sys
import tempfile
import time

import common

CASES = ("train", "limit", "startup")
RANKS = {"replicated": [4], "shard_optimizer": [4], "shard_weights": [2, 4, 8]}


def main() -> None:
    parser = argparse.ArgumentParser(description="Peak resident memory of each rank.")
    parser.add_argument("cases", nargs="*", default=CASES, help=f"some of {CASES}")
    parser.add_argument("--modes", nargs="+", choices=RANKS)
    parser.add_argument(
        "--ranks",
        nargs="+",
        type=int,
        help="by default 4; also 2 and 8 for shard_weights; 2 for startup",
    )
    parser.add_argument("--layers", type=int, default=24)
    parser.add_argument("--width", type=int, default=2048)
    parser.add_argument("--optimizer", default="adam")
    parser.add_argument("--batch-size", type=int, default=8, help="of all ranks together")
    parser.add_argument(
        "--input",
        choices=("arrays", "repeated"),
        default="arrays",
        help="NumPy arrays, or one sample repeated",
    )
    parser.add_argument("--steps", type=int, default=4)
    parser.add_argument("--no-saving", action="store_true")
    parser.add_argument("--limit-mb", type=int, default=1100)
    parser.add_argument(
        "--rows", type=int, default=2_000_000, help="of the table, which has 64 columns"
    )
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(options, *options.worker)
        return
    if not set(options.cases) <= set(CASES) or options.steps < 2:
        parser.error(f"the cases are {CASES}, and --steps must be at least 2")
    model = f"{options.layers} x {options.width}, {options.optimizer}"
    if (options.batch_size, options.input) != (8, "arrays"):
        model += f" at batch {options.batch_size} ({options.input})"
    for mode in (options.modes or RANKS) if "train" in options.cases else ():
        for ranks in options.ranks or RANKS[mode]:
            keep(f"train, {model}, {mode}, {ranks} ranks", run("train", mode, ranks))
    for mode in (
        (options.modes or ("replicated", "shard_weights")) if "limit" in options.cases else ()
    ):
        for ranks in options.ranks or [4]:
            keep(
                f"limit, {model}, {mode}, {ranks} ranks",
                {"limit_mb": options.limit_mb, **run("limit", mode, ranks, options.limit_mb)},
            )
    if "startup" in options.cases:
        alone = run("startup", "plain", 1)
        keep(f"startup, {options.rows} x 64, plain Keras", alone)
        for ranks in options.ranks or [2]:
            result = run("startup", "replicated", ranks)
            extra = round((result["highest_mb"] - alone["highest_mb"]) / result["weights_mb"], 3)
            keep(
                f"startup, {options.rows} x 64, {ranks} ranks",
                {**result, "extra_peak_over_weights": extra},
            )


def keep(case: str, result: dict) -> None:
    print(f"{case}: {result}", flush=True)
    path = common.RESULTS / "memory.json"
    cases = json.loads(path.read_text())["cases"] if path.exists() else {}
    cases[case], panels = result, {}
    for name in sorted(name for name in cases if name.startswith("train")):
        _, layers, optimizer, mode = name.split(", ", 3)
        panels.setdefault(f"Dense layers, {layers}, {optimizer}", {})[mode] = max(
            cases[name]["peak_mb"]["training"]
        )
    picture = common.write("memory", {"cases": cases})
    if panels:
        common.draw_bars(
            picture, "Peak memory of a rank while training", "MB above an empty process", panels
        )


def run(case: str, mode: str, size: int, limit_mb: float = float("inf")) -> dict:
    """Runs a job, and returns each rank's peaks by phase, with rank 0's times."""
    with tempfile.TemporaryDirectory() as folder:
        ranks = common.start_ranks(size, __file__, *sys.argv[1:], "--worker", case, mode, folder)
        try:
            starts = [
                next((common.parse_result(line) for line in rank.stdout if "RESULT " in line), None)
                for rank in ranks
            ]
            while None in (codes := [rank.poll() for rank in ranks]) and not any(codes):
                if any(
                    status_mb("VmHWM", pid) - empty_mb > limit_mb
                    for pid, empty_mb in filter(None, starts)
                ):
                    return {"trains": False}
                time.sleep(0.05)
            if any(codes):
                sys.exit(f"{case}, {mode}: the ranks' exit codes are {codes}.")
            rank_results = [common.parse_result(rank.stdout.read()) for rank in ranks]
        finally:
            for rank in ranks:
                rank.kill()
                rank.wait()
    peaks = {
        phase: [rank_result["peak_mb"][phase] for rank_result in rank_results]
        for phase in rank_results[0]["peak_mb"]
    }
    highest_mb = max(map(max, peaks.values()))
    return {
        **rank_results[0],
        "peak_mb": peaks,
        "highest_mb": highest_mb,
        "trains": highest_mb <= limit_mb,
    }


def status_mb(field: str, pid: str = "self") -> float:
    """0 for a process that has ended."""
    try:
        lines = pathlib.Path(f"/proc/{pid}/status").read_text().splitlines()
    except (FileNotFoundError, ProcessLookupError):
        return 0.0
    return next(
        (int(line.split()[1]) * 1024 / 1e6 for line in lines if line.startswith(field)), 0.0
    )


def work(options: argparse.Namespace, case: str, mode: str, folder: str) -> None:
    import keras
    import numpy as np
    import tensorflow as tf

    import tfdist

    strategy = (
        None
        if mode == "plain"
        else tfdist.distribute(["CPU:0"], **({} if mode == "replicated" else {mode: True}))
    )
    keras.ops.zeros(1)  # initializes TensorFlow
    empty_mb = status_mb("VmRSS")
    peaks = {}
    seconds = {}
    ends = [time.perf_counter()]
    steps = []
    common.print_result([pathlib.Path("/proc/self").resolve().name, empty_mb])

    def end(phase: str) -> None:
        ends.append(time.perf_counter())
        peaks[phase], seconds[phase] = (
            round(status_mb("VmHWM") - empty_mb),
            round(ends[-1] - ends[-2], 2),
        )
        if strategy is None or strategy.is_chief:
            print(f"  {phase}: {peaks[phase]} MB on rank 0, {seconds[phase]} s", file=sys.stderr)
        pathlib.Path("/proc/self/clear_refs").write_text("5")  # resets the peak

    samples = options.batch_size * options.steps
    hook = keras.callbacks.LambdaCallback
    if case == "startup":
        x = np.arange(samples)[:, None]
        y = np.ones((samples, 1, 64), "float32")
        model = keras.Sequential(
            [keras.Input((1,), dtype="int64"), keras.layers.Embedding(options.rows, 64)]
        )
    else:
        x = y = np.random.default_rng(0).standard_normal(
            (samples if options.input == "arrays" else 1, options.width), "float32"
        )
        layers = [keras.layers.Dense(options.width, "tanh") for _ in range(options.layers)]
        model = keras.Sequential([keras.Input((options.width,)), *layers])
    model.compile("sgd" if case == "startup" else options.optimizer, "mse")
    callbacks = [
        hook(
            on_train_begin=lambda logs: end("building"),
            on_epoch_end=lambda epoch, logs: end("training"),
        ),
        hook(on_train_batch_end=lambda batch, logs: steps.append(time.perf_counter())),
    ]
    saves = case == "train" and not options.no_saving
    path = f"{folder}/model.keras"
    if saves:
        callbacks += [
            keras.callbacks.ModelCheckpoint(path),
            hook(on_epoch_end=lambda epoch, logs: end("saving in fit")),
        ]
    data = {"x": x, "y": y, "batch_size": options.batch_size}
    if options.input == "repeated":
        data = {
            "x": tf.data.Dataset.from_tensors((x[0], y[0]))
            .repeat(samples)
            .batch(options.batch_size)
        }
    model.fit(**data, shuffle=False, verbose=0, callbacks=callbacks)
    if saves and strategy.is_chief:
        model.save(path)
    if strategy is not None:
        strategy.extended.group.barrier(lambda: "end")  # what the others send to rank 0 counts too
    end("after fit")
    seconds |= {
        "until the first step ends": round(steps[0] - ends[0], 2),
        "step": round(float(np.median(np.diff(steps))), 3),
    }
    sizes = {"weights_mb": round(model.count_params() * 4 / 1e6), "x_mb": round(x.nbytes / 1e6)}
    common.print_result({**sizes, "peak_mb": peaks, "seconds": seconds})


if __name__ == "__main__":
    main()

"""Measures the accuracy of DGC and examples/five_methods.py, and time to accuracy at 100 Mbit/s.

    sudo python benchmarks/dgc.py    all cases: about two hours on two cores
    python benchmarks/dgc.py sgd flushed --tasks text --seeds 0

Each run replaces its entry in the stored results as soon as it ends. Dense training does not depend
on the number of ranks, so its accuracy is measured in one process. Times start with `fit`, and
include tracing and a test after each epoch. Dense LARS computes in float32, which is faster on
CPUs, and sends float32.
"""

import argparse
import fcntl
import json
import os
import pathlib
import pprint
import statistics
import subprocess
import sys
import tempfile
import time
from typing import NamedTuple

import common
import hosts
import numpy as np

sys.path.insert(0, str(pathlib.Path(__file__).parent.parent / "examples"))

import characters

# Timings depend on the machine, so they have a file with its own versions.
ACCURACIES = common.RESULTS / "dgc.json"
TIMINGS = common.RESULTS / "time_to_accuracy.json"
TASKS = {"images": characters.load_images, "text": characters.load_text}
THREADS = {"TF_NUM_INTRAOP_THREADS": "1", "OMP_NUM_THREADS": "1"}


class Case(NamedTuple):
    """An optimizer of `worker`, and where and how it trains."""

    optimizer: str
    ranks: tuple[int, ...] = (1,)  # on each host
    seeds: int = 5
    rate: float = 0.03  # this and the next are for the training of examples/ablations.py
    epochs: int = 6
    mbit: int | None = None
    width: int = 256
    batch_size: int = 256
    sparsity: float = 0.99  # this and the next are the recipe's
    policy: str = "mixed_float16"


# Each rank has a core. CPUs multiply bfloat16 as float32, but emulate float16.
WIDE = Case(
    "recipe", (1, 1), seeds=1, mbit=100, width=1024, batch_size=128, policy="mixed_bfloat16"
)
CASES = {
    "sgd": Case("sgd"),
    "flushed": Case("flushed"),
    "flushed-4": Case("flushed", (4,)),
    **{f"{name}-long": Case(name, seeds=1, epochs=18) for name in ("sgd", "flushed")},
    **{
        f"{name}-rate-{rate}": Case(name, seeds=1, rate=rate)
        for rate in (0.1, 0.2, 0.4)
        for name in ("sgd", "flushed")
    },
    "lars": Case("lars"),
    "recipe-3": Case("recipe", (2, 1)),
    "recipe-6": Case("recipe", (3, 3), seeds=1),
    "lars-timed": Case("lars", (2, 1), seeds=1, mbit=100),
    "recipe-timed": Case("recipe", (2, 1), seeds=1, mbit=100),
    "lars-wide-timed": WIDE._replace(optimizer="lars"),
    "recipe-wide-timed": WIDE,  # other seeds need a command each, to start cold
    "recipe-wide-profile": WIDE,
    "recipe-sparser-timed": WIDE._replace(sparsity=0.995),
    "recipe-sparser-3-timed": WIDE._replace(ranks=(2, 1), sparsity=0.995),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("cases", nargs="*", default=list(CASES), help=", ".join(CASES))
    parser.add_argument(
        "--tasks",
        nargs="*",
        choices=list(TASKS),
        default=list(TASKS),
        help="none, to report what is stored",
    )
    parser.add_argument("--seeds", nargs="+", type=int)
    parser.add_argument("--data", type=pathlib.Path, help="a folder that keeps the generated data")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        worker(options.cases, options.tasks, options.seeds, options.data)
        return
    launches = {}
    for name in options.cases:
        # Timed cases all start cold.
        launches.setdefault(name if CASES[name].mbit else CASES[name].ranks, []).append(name)
    with tempfile.TemporaryDirectory() as temporary:
        folder = options.data or pathlib.Path(temporary)
        for task in options.tasks:
            if not (folder / f"{task}.npz").exists():
                np.savez(
                    folder / f"{task}.npz", *(array for split in TASKS[task]() for array in split)
                )
        seeds = ["--seeds", *map(str, options.seeds)] if options.seeds else []
        for names in launches.values() if options.tasks else ():
            launch(
                CASES[names[0]],
                [
                    __file__,
                    *names,
                    "--worker",
                    "--data",
                    str(folder),
                    "--tasks",
                    *options.tasks,
                    *seeds,
                ],
            )
    for path in (ACCURACIES, TIMINGS):
        if path.exists():
            report(json.loads(path.read_text())["runs"])


def launch(case: Case, arguments: list[str]) -> None:
    run = [str(pathlib.Path(sys.executable).with_name("tfdist")), "run", "--launcher", "tensorflow"]
    if len(case.ranks) == 1:
        start = [sys.executable] if case.ranks == (1,) else [*run, "-np", str(case.ranks[0])]
        subprocess.run([*start, *arguments], env={**os.environ, **THREADS}, check=True)
        return
    with hosts.make_lab(len(case.ranks), case.mbit) as lab:
        slots = ",".join(
            f"{host}:{count}" for host, count in zip(lab.hosts, case.ranks, strict=True)
        )
        subprocess.run(
            lab.command([*run, "-H", slots, *arguments]),
            env={**lab.environ(), **THREADS},
            check=True,
        )


def worker(
    names: list[str], tasks: list[str], seeds: list[int] | None, folder: pathlib.Path
) -> None:
    import tfdist

    if CASES[names[0]].ranks != (1,):
        tfdist.distribute(algorithm="binary_blocks")
    for task in tasks:
        arrays = tuple(np.load(folder / f"{task}.npz").values())
        for name in names:
            train_seeds(name, task, seeds or range(CASES[name].seeds), arrays[:2], arrays[2:])


def train_seeds(
    name: str, task: str, seeds: list[int], train: characters.Split, test: characters.Split
) -> None:
    """All seeds share one model, which is traced once."""
    import five_methods
    import keras

    from tfdist.callbacks import CosineAnnealing
    from tfdist.optimizers import DGC

    case = CASES[name]
    epochs = []
    optimizer = {
        "sgd": lambda: keras.optimizers.SGD(case.rate, momentum=0.9),
        "flushed": lambda: DGC(case.rate, rampup_steps=100, flush_momentum=True),
        "lars": lambda: five_methods.dense(task),
        "recipe": lambda: five_methods.sparse(task, case.sparsity),
    }[case.optimizer]()
    keras.mixed_precision.set_global_policy(
        case.policy if case.optimizer == "recipe" else "float32"
    )
    model = five_methods.network(train, case.width)
    model.compile(
        optimizer, "sparse_categorical_crossentropy", metrics=["accuracy"], jit_compile=False
    )
    if name.endswith("-profile"):
        print_profile(model, train, test, case.batch_size)
        return
    model.optimizer.build(model.trainable_variables)
    initial = [(variable, variable.numpy()) for variable in model.optimizer.variables]
    record = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda _, logs: epochs.append((logs["val_accuracy"], time.perf_counter()))
    )
    for seed in seeds:
        keras.utils.set_random_seed(seed)
        model.set_weights(five_methods.network(train, case.width).get_weights())
        for variable, value in initial:
            variable.assign(value)
        epochs.clear()
        start_s = time.perf_counter()
        sent = hosts.sent_bytes() if case.mbit else 0
        if case.optimizer in ("lars", "recipe"):
            five_methods.fit(model, train, test, record, batch_size=case.batch_size)
        else:
            model.fit(
                *train,
                batch_size=case.batch_size,
                epochs=case.epochs,
                verbose=0,
                callbacks=[CosineAnnealing(case.epochs)],
            )
            epochs.append(
                (model.evaluate(*test, batch_size=1000, verbose=0)[1], time.perf_counter())
            )
        run = {"accuracy": [round(100 * accuracy, 2) for accuracy, _ in epochs]}
        if case.mbit:
            run |= {
                "times_s": [round(end_s - start_s, 2) for _, end_s in epochs],
                "sent_mb": (hosts.sent_bytes() - sent) / 1e6,
            }
        if getattr(model.distribute_strategy, "is_chief", True):
            print(
                f"{task} {name} seed {seed}: {run['accuracy'][-1]} % in "
                f"{epochs[-1][1] - start_s:.0f} s",
                flush=True,
            )
            store(task, name, seed, run)


def print_profile(
    model, train: characters.Split, test: characters.Split, batch_size: int, steps: int = 30
) -> None:
    """Prints a step profile of the first epoch, with the input and callbacks of the timed run."""
    import five_methods
    import keras
    from profiles import Profile

    def on_batch(batch: int, logs: dict) -> None:
        window, step = divmod(batch, steps)  # each window is timed as an epoch would be
        if step == 0:
            if window:
                recorded.on_epoch_end(window - 1)
            recorded.on_epoch_begin(window)
            model.stop_training = window == 5

    with tempfile.TemporaryDirectory() as folder:
        recorded = Profile(folder, epoch=4)
        five_methods.fit(
            model,
            train,
            test,
            keras.callbacks.LambdaCallback(on_train_batch_begin=on_batch),
            batch_size=batch_size,
        )
    pprint.pp(recorded.summary(steps))


def store(task: str, name: str, seed: int, run: dict) -> None:
    path = TIMINGS if CASES[name].mbit else ACCURACIES
    with path.open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # the tasks may run side by side
        runs = json.loads(path.read_text() or "{}").get("runs", {})
        runs.setdefault(task, {}).setdefault(name, {})[str(seed)] = run
        command = "python benchmarks/dgc.py CASE --tasks TASK --seeds SEED"
        common.write(path.stem, {"command": command, "runs": runs}, "one for each operation")


def seconds_to(goal: float, run: dict) -> float:
    return next(
        (
            s
            for s, accuracy in zip(run["times_s"], run["accuracy"], strict=True)
            if accuracy >= goal
        ),
        np.inf,
    )


def report(runs: dict) -> None:
    panels = {}
    for task, cases in runs.items():
        final = {
            name: [run["accuracy"][-1] for run in cases[name].values()]
            for name in CASES
            if name in cases
        }
        for name, accuracies in final.items():
            print(
                f"{task:7} {name:18} {statistics.mean(accuracies):.2f} +- "
                f"{statistics.pstdev(accuracies):.2f} %, {len(accuracies)} seeds"
            )
            case = CASES[name]
            dense = name.replace("recipe", "lars")
            if case.mbit and dense in final:
                goal = statistics.mean(final[dense]) - 1
                panel = panels.setdefault(
                    f"{task}, width {case.width}, {sum(case.ranks)} ranks: {goal:.1f} %", {}
                )
                times_s = [seconds_to(goal, run) for run in cases[name].values()]
                panel["dense LARS" if name == dense else "five methods"] = statistics.median(
                    times_s
                )
    if panels:
        print("Seconds to the accuracy of dense LARS less one point:", panels)
        common.draw_bars(
            common.RESULTS / "dgc.png", "Time to accuracy: two hosts, 100 Mbit/s", "seconds", panels
        )


if __name__ == "__main__":
    main()

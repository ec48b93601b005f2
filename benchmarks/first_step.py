"""Measures a rank's CPU time up to the end of its first step, over that of plain Keras.

    python benchmarks/first_step.py
    python benchmarks/first_step.py --programs diffusion_unet --profile rank.prof

The programs are those of tests/programs, and two deep models with custom steps. Two ranks take
turns with two plain processes. The clock starts once Keras is imported, so it includes importing
tfdist, connecting, and building the model. `--core` writes results/first_step_core.json.
"""

import argparse
import cProfile
import importlib
import json
import os
import pathlib
import statistics
import sys
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "benchmarks")]

import common  # noqa: E402

from tests.programs import CATEGORIES  # noqa: E402
from tests.support.preloaded import preloaded, Process  # noqa: E402

MODULES = [*(f"tests.programs.{name}" for name in CATEGORIES), "first_step_models"]
# They span the ratios of the small programs, and include the worst.
CORE = ("augmented_convnet", "miniature_gpt", "node2vec", "simclr", "vae", "wgan_gp")


def main() -> None:
    parser = argparse.ArgumentParser(description="Times the start of training.")
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--programs", nargs="+", help="only these")
    selection.add_argument(
        "--core", action="store_true", help="run the core set, and store its results"
    )
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--profile", type=os.path.abspath, help="a file for rank 0's profile")
    options = parser.parse_args()

    chosen = CORE if options.core else options.programs
    times_s = {}
    order = ["plain", "tfdist"]
    for module in MODULES:
        for program in importlib.import_module(module).PROGRAMS:
            name = program.__name__
            if chosen and name not in chosen:
                continue
            sides = times_s[name] = {"plain": [], "tfdist": []}
            for _ in range(options.rounds):
                for side in order:
                    sides[side].append(measure(module, name, side, options.profile or ""))
                order.reverse()
            plain_s = statistics.median(sides["plain"])
            print(f"{name:32}{start_ratio(sides):5.2f} x {plain_s:4.1f} s", flush=True)

    ratios = list(map(start_ratio, times_s.values()))
    print(f"median {statistics.median(ratios):.2f}, worst {max(ratios):.2f}")
    if options.core:
        common.write("first_step_core", {"times_s": times_s})


def start_ratio(times_s: dict[str, list[float]]) -> float:
    """Returns a program's median time over plain Keras's."""
    pairs = zip(times_s["tfdist"], times_s["plain"], strict=True)
    return statistics.median(ours / plain for ours, plain in pairs)


def measure(module: str, name: str, side: str, profile: str) -> float:
    """Returns the mean CPU time of a side's two processes."""
    from tfdist.comm.backends.tcp.ports import free_ports

    server = preloaded(without_tfdist=True)
    cluster = {"worker": [f"localhost:{port}" for port in free_ports(2)]}
    with tempfile.TemporaryDirectory(prefix="tfdist-bench-") as folder:
        logs = [pathlib.Path(folder, str(rank)) for rank in range(2)]
        processes = []
        for rank, log in enumerate(logs):
            environ = dict(os.environ)
            if side == "tfdist":
                task = {"type": "worker", "index": rank}
                environ["TF_CONFIG"] = json.dumps({"cluster": cluster, "task": task})
            argv = [module, name, profile if (side, rank) == ("tfdist", 0) else ""]
            processes.append(Process(server, "benchmarks.first_step:work", argv, log, environ))
        for process, log in zip(processes, logs, strict=True):
            if process.wait(600):
                sys.exit(f"{name} has failed on the side {side}:\n{log.read_text()}")
        return round(statistics.mean(common.parse_result(log.read_text()) for log in logs), 3)


def work() -> None:
    """Runs a program, and exits after its first step."""
    import keras
    import tensorflow as tf

    module, name, profile = sys.argv[1:]
    program = getattr(importlib.import_module(module), name)
    profiler = cProfile.Profile()
    start_s = time.process_time()
    if profile:
        profiler.enable()

    def finish(*_: object) -> None:
        common.print_result(time.process_time() - start_s)
        if profile:
            profiler.dump_stats(profile)
        if tf.distribute.has_strategy():
            tf.distribute.get_strategy().barrier()
        os._exit(0)

    if "TF_CONFIG" in os.environ:
        importlib.import_module("tfdist").distribute()
    keras.callbacks.CallbackList.on_train_batch_end = finish
    keras.utils.set_random_seed(1)
    program()
    finish()  # a custom loop has no callbacks, and is timed with its few steps


if __name__ == "__main__":
    main()

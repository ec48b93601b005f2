"""Measures what global-batch semantics cost, on two ranks.

    python benchmarks/partitioning.py
    .venv-hub/bin/python benchmarks/partitioning.py --cases gpt2

mlp, transformer, convnet, resnet50, gpt2   the working tree against release 1.1.0
simclr                                      a step for one process against a manual `all_gather`
sync_batch_norm, global_randomness          a convnet with the option against one without
short_batches                               batches that may be short against a fixed size

Each side is a job that stays alive. In each round both build a new model and take its first step,
and then take turns with the timed steps.
"""

import argparse
import contextlib
import gc
import json
import os
import pathlib
import statistics
import sys
import tempfile
import time
from unittest import mock

import common
import quick

RELEASE = "fb1bd22"
MODELS = ("mlp", "transformer", "convnet", "resnet50", "gpt2")
OPTIONS = ("sync_batch_norm", "global_randomness")
CASES = (*MODELS, "simclr", *OPTIONS, "short_batches")
REVISIONS = dict.fromkeys(MODELS, RELEASE)
TURNS = 5
MORE_TURNS = {"mlp": 25}  # to resolve one percent
TURN_S = 0.2


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES[:4] + CASES[5:])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--worker", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(*options.worker)
        return

    stored = common.RESULTS / "partitioning.json"
    results = json.loads(stored.read_text())["ratios"] if stored.exists() else {}
    with tempfile.TemporaryDirectory(prefix="tfdist-bench-") as folder:
        current = pathlib.Path(folder, "current")
        quick.export(current, None)
        for case in options.cases:
            baseline = pathlib.Path(folder, REVISIONS.get(case, "current"))
            if not baseline.exists():
                quick.export(baseline, REVISIONS[case])
            trees = {"new": current, "baseline": baseline}
            results[case] = compare(case, trees, options.rounds)
            common.write("partitioning", {"ratios": results})


def compare(case, trees, rounds):
    """Returns each round's time ratios, of the first step and of later ones."""
    ratios = {"first step": [], "step": []}
    with contextlib.ExitStack() as stack:
        jobs = {side: stack.enter_context(job(case, side, tree)) for side, tree in trees.items()}
        order = list(jobs)
        for ask in jobs.values():
            ask("ready")
        for _ in range(rounds):
            first = {side: jobs[side]("build") for side in order}
            steps = max(1, round(TURN_S / max(jobs[side]("1") for side in order)))
            turns = []
            for _ in range(MORE_TURNS.get(case, TURNS)):
                times = {side: jobs[side](str(steps)) for side in order}
                turns.append(times["new"] / times["baseline"])
                order.reverse()
            ratios["first step"].append(round(first["new"] / first["baseline"], 3))
            ratios["step"].append(round(statistics.median(turns), 3))

    for name, values in ratios.items():
        spread = f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"
        baseline_s = (times if name == "step" else first)["baseline"]
        print(f"{case:18} {name:11} {spread} of {baseline_s:.3f} s", flush=True)
    return ratios


@contextlib.contextmanager
def job(case, side, tree):
    """Starts two ranks, and yields a function that sends them a command and returns its seconds."""
    with mock.patch.dict(os.environ, PYTHONPATH=str(tree), TF_CPP_MIN_LOG_LEVEL="3"):
        script = str(tree / "benchmarks" / "partitioning.py")
        ranks = common.start_ranks(2, script, "--worker", case, side)

    def ask(command):
        for rank in ranks:
            print(command, file=rank.stdin, flush=True)
        return max(common.parse_result(rank.stdout.readline()) for rank in ranks)

    try:
        yield ask
    finally:
        for rank in ranks:
            rank.kill()
        for rank in ranks:
            rank.wait()


# In the ranks -------------------------------------------------------------------------------------


def work(case, side):
    """Obeys "build", which starts a new `fit`, and numbers of steps to take within it."""
    import keras
    import partitioning_models
    import tensorflow as tf

    import tfdist

    options = {} if case in REVISIONS and side == "baseline" else {"sync_batch_norm": False}
    if case in OPTIONS:
        options[case] = side == "new"
    if case == "simclr" and side == "baseline":
        options["loss_reduction"] = "mean"
    if case == "short_batches":
        options = {}
    tfdist.distribute(**options)

    class Turns(keras.callbacks.Callback):
        def __init__(self):
            super().__init__()
            self.begin(1)

        def begin(self, steps):
            self.steps = steps
            self.taken = 0
            self.start_s = time.perf_counter()

        def on_train_batch_end(self, batch, logs=None):
            self.taken += 1
            if self.taken < self.steps:
                return
            common.print_result((time.perf_counter() - self.start_s) / self.steps)
            command = sys.stdin.readline().strip()
            if command == "build":
                self.model.stop_training = True
            else:
                self.begin(int(command))

    sys.stdin.readline()
    common.print_result(0.0)
    sys.stdin.readline()
    while True:
        keras.backend.clear_session()
        gc.collect()
        turns = Turns()
        model, batch = partitioning_models.build(case, is_baseline=side == "baseline")
        data = tf.data.Dataset.from_tensors(batch).repeat(10**6)
        if case == "short_batches":
            # Neither the length nor, without `drop_remainder`, the size of each batch is known.
            samples = tf.data.Dataset.from_tensor_slices(batch).filter(lambda *_: True)
            data = (
                samples.batch(len(batch[0]), drop_remainder=side == "baseline")
                .cache()
                .repeat(10**6)
            )
        model.fit(data, shuffle=False, verbose=0, callbacks=[turns])


if __name__ == "__main__":
    main()

"""Times a plain `tfdist run -np 2` against that of a git revision, by default release 1.4.0.

    python benchmarks/local_launch.py --rounds 7

That release starts mpirun, which listens on all interfaces. Both sides train the same two models,
in turns: a tiny one, whose step waits for short messages, and one with 34 MB of gradients and a
batch of two, whose step is mostly an all-reduce. Writes benchmarks/results/local_launch.json.
"""

import argparse
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import common

RELEASE = "9366ee7e"
COMMAND = [sys.executable, "-c", "from tfdist.cli import main; main()", "run", "-np", "2"]
# The width and the number of steps of each model.
MODELS = {"small_step": (32, 300), "large_step": (2048, 25)}
WARM_UP_STEPS = 5


def main() -> None:
    # The ranks run a copy of this file, which has no `tools` beside it.
    import quick

    from tools.figures.everyday import local_launch

    parser = argparse.ArgumentParser(description="Times the default launch on one host.")
    parser.add_argument("--revision", default=RELEASE)
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    rounds = {"baseline": [], "current": []}
    with tempfile.TemporaryDirectory(prefix="tfdist-bench-") as folder:
        trees = {side: pathlib.Path(folder, side) for side in rounds}
        quick.export(trees["baseline"], options.revision)
        quick.export(trees["current"], None)
        # Otherwise the first round would time Python's compiler.
        subprocess.run([sys.executable, "-m", "compileall", "-q", *trees.values()], check=True)
        order = list(trees)
        for _ in range(options.rounds):
            for side in order:
                rounds[side].append(measure(trees[side]))
            order.reverse()

    results = {"revision": options.revision, "times_s": rounds}
    for row in local_launch(results):
        print(f"{row[0]:32}{row[1]:>12}{row[2]:>12}  {row[3]}")
    common.write("local_launch", results, threads="those of `tfdist run`")


def measure(tree: pathlib.Path) -> dict[str, float]:
    """Launches one job with the package in a folder, and returns its times."""
    script = tree / "benchmarks" / pathlib.Path(__file__).name
    environ = os.environ | {"PYTHONPATH": str(tree), "CUDA_VISIBLE_DEVICES": "-1"}
    output = subprocess.check_output(
        [*COMMAND, str(script), "--launched-at", str(time.time())], cwd=tree, env=environ, text=True
    )
    return common.parse_result(output)


def train(launched_s: float) -> None:
    """The program of each rank."""
    import keras
    import numpy as np

    import tfdist

    tfdist.distribute()
    times_s = {}
    for name, (width, steps) in MODELS.items():
        layers = [keras.layers.Dense(width, "relu") for _ in range(2)]
        model = keras.Sequential([keras.Input((width,)), *layers])
        model.compile("sgd", "mse")
        x = np.ones((2 * (WARM_UP_STEPS + steps), width), "float32")
        ends_s = []
        note = keras.callbacks.LambdaCallback(
            on_train_batch_end=lambda batch, logs, ends_s=ends_s: ends_s.append(time.time())
        )
        model.fit(x, x, batch_size=2, verbose=0, callbacks=[note])
        times_s.setdefault("first_step", ends_s[0] - launched_s)
        times_s[name] = statistics.median(np.diff(ends_s[WARM_UP_STEPS:]).tolist())
    common.print_result(times_s)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--launched-at"]:
        train(float(sys.argv[2]))
    else:
        main()

"""Measures the time from a script's last line to the end of its job, after caught exceptions.

    python benchmarks/exit_time.py                      # about 8 minutes
    python benchmarks/exit_time.py --revision main      # with a third side

The script makes nine calls of `fit`, of which three end in an exception that it catches, and then
does other work. tf.data's autotuner sleeps longer as its iterator ages, so an iterator that is left
over by then can delay the exit. Plain Keras runs in one process, and tfdist on three ranks. Writes
results/exit_time.json.
"""

import argparse
import contextlib
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

import common
import quick

RANKS = 3
OTHER_WORK_S = 20
FAILING_FITS = (2, 5, 8)


def main() -> None:
    parser = argparse.ArgumentParser(description="Times the exit of a job.")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--revision", help="also time tfdist at this git revision")
    parser.add_argument("--script", choices=("plain", "tfdist"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.script:
        run_script(is_distributed=options.script == "tfdist")
        return

    launch = [str(pathlib.Path(sys.executable).with_name("tfdist")), "run", "-np", str(RANKS)]
    with tempfile.TemporaryDirectory(prefix="tfdist-bench-") as folder:
        sides = {
            "plain": ([sys.executable, __file__, "--script", "plain"], {}),
            "tfdist": ([*launch, __file__, "--script", "tfdist"], {}),
        }
        if options.revision:
            tree = pathlib.Path(folder, "baseline")
            quick.export(tree, options.revision)
            sides[options.revision] = (sides["tfdist"][0], {"PYTHONPATH": str(tree)})
        times_s: dict[str, list[float]] = {side: [] for side in sides}
        for _ in range(options.rounds):
            for side, (command, variables) in sides.items():
                times_s[side].append(time_exit(command, os.environ | variables, folder))

    for side, values in times_s.items():
        print(
            f"{side:10} {statistics.median(values):.1f} s ({min(values):.1f} to {max(values):.1f})"
        )
    common.write("exit_time", {"ranks": RANKS, "times_s": times_s})


def time_exit(command: list[str], environ: dict[str, str], folder: str) -> float:
    job = subprocess.run(
        command, env=environ, cwd=folder, capture_output=True, text=True, check=False
    )
    if job.returncode:
        sys.exit(f"A job has failed:\n{job.stderr}")
    return time.time() - common.parse_result(job.stdout)


def run_script(*, is_distributed: bool) -> None:
    import keras
    import numpy as np

    if is_distributed:
        import tfdist

        tfdist.distribute()

    def fail(batch: int, logs: object) -> None:
        raise KeyError

    x = np.random.default_rng(0).normal(size=(96, 4)).astype("float32")
    for number in range(9):
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        model.compile("adam", "mse")
        hook = fail if number in FAILING_FITS else None
        callbacks = [keras.callbacks.LambdaCallback(on_train_batch_end=hook)]
        with contextlib.suppress(KeyError):
            model.fit(x, x[:, :1], epochs=2, validation_split=0.25, callbacks=callbacks, verbose=0)
    time.sleep(OTHER_WORK_S)
    common.print_result(time.time())


if __name__ == "__main__":
    main()

"""Jobs of `tfdist run` whose scripts start at once."""

import contextlib
import subprocess
import sys

from tests.support.forked import forked
from tests.support.harness import launch_environ, skip_unless_installed

# horovodrun imports TensorFlow too, so it is forked as well.
_HOROVODRUN = "from tfdist.cli.horovodrun import main; main()"
_TFDIST = """
from tfdist.cli import main, start
start._HOROVODRUN = ("./horovodrun",)
main()
"""
PREAMBLE = """
import os, pathlib, signal, sys, time
import keras, numpy as np, tensorflow as tf, tfdist
from keras.callbacks import LambdaCallback
from tfdist.callbacks import CheckpointAndResume
strategy = tfdist.distribute()
rank, x = strategy.rank, np.random.default_rng(0).normal(size=(96, 3)).astype("float32")
keras.utils.set_random_seed(0)
def create(*layers):
    model = keras.Sequential([keras.Input((3,)), *layers, keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    return model
def fit(model, *callbacks):
    model.fit(x, x[:, :1], batch_size=12, verbose=0, callbacks=list(callbacks))
def at(step, ranks, action):
    def act(batch, logs):
        if batch == step and rank in ranks:
            action()
    return LambdaCallback(on_train_batch_begin=act)
"""


@contextlib.contextmanager
def started(folder, options, script):
    """The running `tfdist run --launcher OPTIONS`, with its output in the file `log`."""
    skip_unless_installed(options.partition("run")[0])
    (folder / "train.py").write_text(forked(PREAMBLE + script))
    (folder / "horovodrun").write_text(f"#!{sys.executable}\n{forked(_HOROVODRUN)}")
    (folder / "horovodrun").chmod(0o755)
    argv = [sys.executable, "-c", _TFDIST, "run", "--launcher", *options.split(), "train.py"]
    with (folder / "log").open("w") as log:
        with subprocess.Popen(
            argv,
            cwd=folder,
            env=launch_environ(folder),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        ) as job:
            try:
                yield job
            finally:
                job.kill()


def run_job(folder, options, script, timeout_s=60):
    """The exit code, or None if it hangs, and the output."""
    with started(folder, options, script) as job:
        with contextlib.suppress(subprocess.TimeoutExpired):
            job.wait(timeout_s)
        return job.returncode, (folder / "log").read_text()

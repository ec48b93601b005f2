"""Lets Ray Train's `TensorflowTrainer` train on two workers, and compares their weights with those
of one plain process.

Then it does so again, and one worker is killed: the other must report it soon, and Ray's restart
resume from a checkpoint.

    pip install '.[tensorflow-cpu,ray]'
    python tests/system/run_ray.py

Takes about two minutes on two cores. Ends with code 1, and shows all output, if anything is wrong.
"""

import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time

import numpy as np

WORKERS = 2
TOLERANCE = 1e-5
TIMEOUT_S = 300
END_S = 30
REPORT_S = 30
RESULT_PREFIXES = ("Ray Train,", "after a worker", "the other worker")


def main():
    """Compares in a process of its own, whose files are all in one folder."""
    with tempfile.TemporaryDirectory() as folder:
        environ = os.environ | {
            "HOME": folder,  # Ray and Keras write there
            "TMPDIR": folder,
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # the only way to keep Ray on 127.0.0.1
            "RAY_USAGE_STATS_ENABLED": "0",
        }
        command = [sys.executable, __file__, folder]
        done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(done.stdout + done.stderr)
    print("\n".join(line for line in done.stdout.splitlines() if line.startswith(RESULT_PREFIXES)))


def compare(folder):
    """Trains in all ways, and raises an error if the ranks or their weights are not as they should
    be.
    """
    plain = fit()
    for name, worker, failures in (
        ("Ray Train", train, 0),
        ("after a worker was killed", train_and_die, 1),
    ):
        here = folder / worker.__name__
        here.mkdir()
        train_by_ray(here, worker, failures)
        weights = {file.stem: np.load(file) for file in sorted(here.glob("*.npy"))}
        if list(weights) != [f"rank {rank} of {WORKERS}" for rank in range(WORKERS)]:
            raise RuntimeError(
                f"There must be {WORKERS} workers, each with a rank of its own. Received: "
                f"{list(weights)}."
            )
        first, second = weights.values()
        between = np.abs(first - second).max()
        off = np.abs(first - plain).max()
        result = (
            f"{' and '.join(weights)}: weights differ by {between:.1e}, and by {off:.1e} from "
            "those of one process"
        )
        if not (between <= TOLERANCE and off <= TOLERANCE):
            raise RuntimeError(f"Weights must be equal within {TOLERANCE}. Received: {result}.")
        print(f"{name}, {result}")
    reported_s, message = (folder / "train_and_die" / "error").read_text().split(" ", 1)
    print(f"the other worker said after {float(reported_s):.1f} s: {message}")
    if float(reported_s) > REPORT_S:
        raise RuntimeError(f"That must take no more than {REPORT_S} s.")


def train_by_ray(folder, worker, failures):
    """Trains on this machine; Ray's processes have ended afterwards."""
    import ray
    from ray.train import FailureConfig, RunConfig, ScalingConfig
    from ray.train.tensorflow import TensorflowTrainer

    ray.init(num_cpus=WORKERS, include_dashboard=False, _temp_dir=str(folder.parent))
    # What hangs ends as by Ctrl+C, and Ray with it.
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(TIMEOUT_S)
    try:
        run = RunConfig(
            storage_path=str(folder), failure_config=FailureConfig(max_failures=failures)
        )
        scaling = ScalingConfig(num_workers=WORKERS)
        TensorflowTrainer(
            worker, train_loop_config={"folder": folder}, scaling_config=scaling, run_config=run
        ).fit()
    finally:
        signal.alarm(0)
        end_ray()


def end_ray():
    """Shuts Ray down, and waits for its processes, which still write to the folder."""
    import psutil
    import ray

    started = psutil.Process().children(recursive=True)
    ray.shutdown()
    _, alive = psutil.wait_procs(started, timeout=END_S)
    if alive:
        raise RuntimeError(f"Ray's processes must end within {END_S} s. Received: {alive}.")


def train(config):
    """The training function of a Keras user, who keeps the weights of each rank."""
    import tfdist

    strategy = tfdist.distribute()
    np.save(config["folder"] / f"rank {strategy.rank} of {strategy.size}.npy", fit())


def train_and_die(config):
    """Trains with checkpoints; the second worker is killed once, after an epoch."""
    import keras

    import tfdist

    strategy = tfdist.distribute()
    folder = config["folder"]
    killed = folder / "killed"

    def die(epoch, logs):
        if epoch == 1 and strategy.rank == 1 and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    last = keras.callbacks.LambdaCallback(on_epoch_end=die)
    try:
        weights = fit([tfdist.callbacks.CheckpointAndResume(folder / "files"), last])
    except Exception as error:
        (folder / "error").write_text(f"{time.time() - killed.stat().st_mtime} {error}")
        raise
    np.save(folder / f"rank {strategy.rank} of {strategy.size}.npy", weights)


def fit(callbacks=()):
    """Trains a model by Keras, and returns its weights in one array."""
    import keras

    keras.utils.set_random_seed(0)
    x = np.random.default_rng(0).normal(size=(96, 4)).astype("float32")
    model = keras.Sequential(
        [keras.Input((4,)), keras.layers.Dense(8, activation="tanh"), keras.layers.Dense(1)]
    )
    model.compile(keras.optimizers.Adam(0.01), "mse")
    model.fit(
        x,
        x.sum(1, keepdims=True),
        batch_size=32,
        epochs=3,
        shuffle=False,
        verbose=0,
        callbacks=list(callbacks),
    )
    return np.concatenate([weight.ravel() for weight in model.get_weights()])


if __name__ == "__main__":
    if len(sys.argv) > 1:
        compare(pathlib.Path(sys.argv[1]))
    else:
        main()

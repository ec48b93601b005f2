"""A job of 16 ranks on 4 test hosts is preempted, and resumes on 12 ranks on 3."""

import os
import signal
import subprocess

import keras
import numpy as np
import pytest

import tfdist
from tests.support.callbacks.checkpoint_and_resume import unsaved
from tests.support.forked import forked
from tests.support.harness import launch_environ
from tests.support.netlab import Lab, why_not
from tests.support.references import plain_reference

RANKS_PER_HOST = 4
BATCH_SIZE = 40
# The last batch leaves most ranks without a sample.
NUM_SAMPLES = 3 * BATCH_SIZE + 5
NUM_STEPS = 12
PREEMPT_AT_STEP = 5
TIMEOUT_S = 400


def train(callbacks=()):
    """Returns all weights as one vector. The embedding's gradient is all-gathered."""
    rng = np.random.default_rng(0)
    tokens = rng.integers(50, size=(NUM_SAMPLES, 3))
    targets = rng.normal(size=(NUM_SAMPLES, 1)).astype("float32")
    keras.utils.set_random_seed(0)
    model = keras.Sequential(
        [
            keras.Input((3,), dtype="int64"),
            keras.layers.Embedding(50, 8),
            keras.layers.Flatten(),
            keras.layers.Dense(32, "tanh"),
            keras.layers.Dense(1),
        ]
    )
    # With a tiny epsilon, Adam would hide a wrong scale of the gradients.
    model.compile(keras.optimizers.Adam(0.01, epsilon=1e-3), "mse")
    model.fit(
        tokens, targets, BATCH_SIZE, epochs=3, shuffle=False, verbose=0, callbacks=list(callbacks)
    )
    return np.concatenate([weight.ravel() for weight in model.get_weights()])


def run_rank():
    strategy = tfdist.distribute(shard_optimizer=True)
    assert strategy.local_size == RANKS_PER_HOST
    batches = []

    def count_and_preempt(batch, logs):
        batches.append(batch)
        if strategy.rank == 13 and len(batches) == PREEMPT_AT_STEP:
            os.kill(os.getpid(), signal.SIGTERM)

    counter = unsaved(on_train_batch_begin=count_and_preempt)
    weights = train([tfdist.callbacks.CheckpointAndResume("saved"), counter])
    np.savez(f"rank{strategy.rank}.npz", weights=weights, steps=len(batches))


def run_job(lab, folder, num_hosts):
    """Returns the exit code and the output."""
    command = ["tfdist", "run", "--launcher", "tensorflow", "-np", str(RANKS_PER_HOST * num_hosts)]
    command += ["-H", ",".join(lab.hosts[:num_hosts]), "train.py"]
    environ = launch_environ(folder)
    ssh_folder = lab.environ()["PATH"].split(os.pathsep)[0]
    environ["PATH"] = os.pathsep.join([ssh_folder, environ["PATH"]])
    log = folder / f"{num_hosts}_hosts.log"
    with log.open("w") as output:
        code = subprocess.call(
            lab.command(command),
            cwd=folder,
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            timeout=TIMEOUT_S,
        )
    return code, log.read_text()


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.timeout(2 * TIMEOUT_S + 60)
def test_a_job_that_resumes_on_fewer_hosts_ends_with_the_weights_of_one_process(tmp_path):
    if reason := why_not():
        pytest.skip(reason)
    expected = plain_reference("many ranks", train)
    (tmp_path / "train.py").write_text(forked(f"from {__name__} import run_rank; run_rank()"))
    with Lab(4) as lab:
        code, output = run_job(lab, tmp_path, 4)
        assert code == 75, output
        code, output = run_job(lab, tmp_path, 3)
        assert code == 0, output

    for rank in range(12):
        with np.load(tmp_path / f"rank{rank}.npz") as result:
            difference = np.abs(result["weights"] - expected).max()
            print(f"Rank {rank} differs from one process by {difference:.1e}.")
            assert difference < 1e-5
            assert result["steps"] == NUM_STEPS - PREEMPT_AT_STEP

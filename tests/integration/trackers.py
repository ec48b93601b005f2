"""MLflow, W&B, Optuna and KerasTuner on several ranks: `make test-system NAME=trackers`.

Trackers contact outside addresses by default, so each test checks for isolation before it imports
one.
"""

import os
import pathlib
import random
import re
import signal
import socket
import warnings
from unittest import mock

import keras
import numpy as np
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks, ROOT

JOB = Layout(2, 1, "tensorflow")
X = np.arange(32, dtype="float32").reshape(16, 2) / 32
Y = X[:, :1]


def use_local_stores():
    interfaces = [name for _, name in socket.if_nameindex()]
    assert interfaces == ["lo"], "Run this through tests/system/loopback_only.sh."
    folder = pathlib.Path.cwd()
    os.environ.update(
        DO_NOT_TRACK="true",
        MLFLOW_ALLOW_FILE_STORE="true",
        MLFLOW_DISABLE_TELEMETRY="true",
        MLFLOW_TRACKING_URI=str(folder / "store"),
        WANDB_CACHE_DIR=str(folder / "cache"),
        WANDB_CONFIG_DIR=str(folder / "config"),
        WANDB_DATA_DIR=str(folder / "data"),
        WANDB_ERROR_REPORTING="false",
        WANDB_MODE="offline",
        # The system monitor looks for the metadata services of clouds.
        WANDB_X_DISABLE_MACHINE_INFO="true",
        WANDB_X_DISABLE_META="true",
        WANDB_X_DISABLE_STATS="true",
    )
    # These packages use deprecated names of their own dependencies.
    warnings.simplefilter("default")


def run_example(marker):
    """Runs the guide's first script that contains some text, and returns its variables."""
    page = (ROOT / "docs/training/trackers.md").read_text()
    blocks = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    names = {"__name__": "guide"}
    exec(next(block for block in blocks if marker in block), names)
    names["strategy"].barrier()
    return names


def train(callbacks=(), epochs=2):
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("adam", "mse")
    dataset = tf.data.Dataset.from_tensor_slices((X, Y)).shuffle(16).batch(8)
    model.fit(dataset, epochs=epochs, callbacks=list(callbacks), verbose=0)
    return model


def logged_epochs(strategy):
    """Returns the epochs that have a loss, for each MLflow run from the oldest."""
    import mlflow

    mlflow.flush_async_logging()
    strategy.barrier()
    epochs = []
    for run in reversed(mlflow.search_runs(output_format="list")):
        assert run.info.status == "FINISHED"
        history = mlflow.MlflowClient().get_metric_history(run.info.run_id, "loss")
        epochs.append(sorted(metric.step for metric in history))
    strategy.barrier()
    return epochs


def assert_equal_on_ranks(strategy, value):
    np.testing.assert_equal(*strategy.all_gather_object(value))


@on_ranks(JOB)
def test_mlflow_records_each_training_once():
    use_local_stores()
    strategy = tfdist.distribute()
    import mlflow

    run_example("import mlflow")
    assert logged_epochs(strategy) == [[0, 1]]
    # Autolog starts this run itself, and reads the shuffled dataset.
    train()
    mlflow.keras.autolog(disable=True)
    with mlflow.start_run() as run:
        assert_equal_on_ranks(strategy, random.random())
        train([mlflow.keras.MlflowCallback()])
    assert logged_epochs(strategy) == [[0, 1]] * 3

    with mlflow.start_run(run.info.run_id):
        mlflow.log_metric("loss", 1, step=2)
    shared_id = strategy.broadcast_object(run.info.run_id)
    # A file store cannot be read while another process updates it.
    with strategy.chief_first(), mlflow.start_run(shared_id):
        mlflow.log_metric("loss", strategy.rank, step=3)
    assert logged_epochs(strategy)[2:] == [[0, 1, 2, 3]]


@on_ranks(JOB)
def test_mlflow_logs_and_registers_a_sharded_model_once():
    use_local_stores()
    import mlflow

    mlflow.keras.autolog(log_models=False)
    strategy = tfdist.distribute(shard_optimizer=True)
    with strategy.chief_first():
        mlflow.set_experiment("models")
    train()
    # This must not remove tfdist's wrapper of `fit`.
    mlflow.keras.autolog(disable=True)
    assert keras.Model.fit.__code__.co_filename.startswith(tfdist.__path__[0])

    # This flavor calls `predict`, and saves within `fit`.
    mlflow.tensorflow.autolog(registered_model_name="net", checkpoint_monitor="loss")
    # Inferring the requirements would import TensorFlow in another process.
    with mock.patch("mlflow.models.infer_pip_requirements", return_value=["keras"]):
        model = train()
    uri = f"runs:/{mlflow.last_active_run().info.run_id}/model"
    version = mlflow.register_model(uri, "net").version
    client = mlflow.MlflowClient()
    client.set_registered_model_alias("net", "best", version)

    assert len(logged_epochs(strategy)) == 2
    assert len(client.search_model_versions()) == 2
    assert int(client.get_model_version_by_alias("net", "best").version) == 2
    for source in (uri, "models:/net@best"):
        with strategy.chief_first():
            folder = mlflow.artifacts.download_artifacts(source)
        loaded = mlflow.tensorflow.load_model(folder)
        np.testing.assert_equal(loaded.get_weights(), model.get_weights())


@on_ranks(Layout(2, 1, "tensorflow", lost=(0,)))
def test_a_shared_mlflow_run_outlives_rank_0():
    use_local_stores()
    import mlflow

    strategy = tfdist.distribute()
    run_id = None
    if strategy.is_chief:
        run_id = mlflow.MlflowClient().create_run("0").info.run_id
    run_id = strategy.broadcast_object(run_id)

    def fail(epoch, logs):
        if epoch == 1 and strategy.is_chief:
            mlflow.flush_async_logging()
            os.kill(os.getpid(), signal.SIGKILL)

    with strategy.chief_first():
        mlflow.start_run(run_id)
    train([mlflow.keras.MlflowCallback(), keras.callbacks.LambdaCallback(on_epoch_begin=fail)], 3)
    mlflow.end_run()
    assert logged_epochs(strategy) == [[0, 1, 2]]


@on_ranks(Layout(2, 1, "tensorflow", lost=(0,)))
def test_another_mlflow_run_continues_that_of_a_lost_rank_0():
    use_local_stores()
    import mlflow

    strategy = tfdist.distribute()

    def fail(epoch, logs):
        if epoch == 1 and strategy.is_chief:
            os.kill(os.getpid(), signal.SIGKILL)

    with strategy.chief_first():
        mlflow.start_run(run_name="demo")
    mlflow.log_param("rate", 0.1)
    train([mlflow.keras.MlflowCallback(), keras.callbacks.LambdaCallback(on_epoch_begin=fail)], 3)
    mlflow.log_text("done", "note.txt")
    mlflow.flush_async_logging()
    mlflow.end_run()
    (run,) = mlflow.search_runs(filter_string="status = 'FINISHED'", output_format="list")
    client = mlflow.MlflowClient()
    assert (run.info.run_name, run.data.params["rate"]) == ("demo", "0.1")
    assert sorted(one.step for one in client.get_metric_history(run.info.run_id, "loss")) == [
        0,
        1,
        2,
    ]
    assert "note.txt" in [file.path for file in client.list_artifacts(run.info.run_id)]


@on_ranks(JOB)
def test_wandb_logs_from_rank_0():
    use_local_stores()
    strategy = run_example("import wandb")["strategy"]
    (log,) = pathlib.Path("wandb").glob("offline-run-*/*.wandb")
    assert b"epoch/loss" in log.read_bytes()
    assert b"model.keras" in log.read_bytes()
    strategy.barrier()

    import wandb
    from wandb.integration.keras import WandbMetricsLogger

    # Each rank has a real run if the script starts it before the strategy.
    with wandb.init.__wrapped__() as run:
        train([WandbMetricsLogger("batch")])
        assert ("epoch/loss" in dict(run.summary)) == strategy.is_chief
        assert ("batch/loss" in dict(run.summary)) == strategy.is_chief
    wandb.teardown()


@on_ranks(JOB)
def test_all_ranks_record_on_request():
    use_local_stores()
    os.environ["TFDIST_TRACK_ALL_RANKS"] = "1"
    strategy = run_example("import mlflow")["strategy"]
    assert logged_epochs(strategy) == [[0, 1]] * 2
    import wandb

    with wandb.init() as run:
        assert not run.disabled
    wandb.teardown()


@on_ranks(JOB)
def test_files_and_tuners():
    use_local_stores()
    names = run_example("LossLog")
    strategy = names["strategy"]
    assert len((names["folder"] / "loss.txt").read_text().splitlines()) == 2

    names = run_example("import optuna")
    assert_equal_on_ranks(strategy, names["rate"])
    if strategy.is_chief:
        assert [trial.state.name for trial in names["study"].trials] == ["COMPLETE"] * 2

    # The second search overwrites the first.
    for _ in range(2):
        names = run_example("import keras_tuner")
        trials = names["tuner"].oracle.trials.values()
        assert [trial.status for trial in trials] == ["COMPLETED"] * 2
        assert_equal_on_ranks(strategy, [trial.hyperparameters.values for trial in trials])
        assert_equal_on_ranks(strategy, names["model"].get_weights())

"""Small whole scripts, as users write them: `python user_scripts.py NAME...` runs some in a row.

Each runs in a folder of its own, where every rank writes the value that it has returned. No script
may compute with the rank, since constants that differ would then count as deliberate.
"""

import importlib
import json
import os
import pathlib
import socket
import sys
import time

import keras
import numpy as np
import tensorflow as tf

import tfdist

# Scripts import these before they call `distribute`.
PACKAGES = {"torch_generator": "torch", "tuned_loss_weight": "optuna"}
ONES = np.ones((24, 1), "float32")


def linear_model(initial=0.0, features=1):
    initializer = keras.initializers.Constant(initial)
    dense = keras.layers.Dense(1, use_bias=False, kernel_initializer=initializer)
    return keras.Sequential([keras.Input((features,)), dense])


def weight_of(model):
    return float(model.get_weights()[0][0, 0])


def endless_data():
    return tf.data.Dataset.from_tensors((ONES, ONES)).repeat()


def plain_loop(strategy):
    model = linear_model()
    optimizer = keras.optimizers.SGD(0.25)
    for batch in tf.data.Dataset.from_tensor_slices(ONES).batch(8):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean((model(batch) - 1) ** 2)
        gradients = tape.gradient(loss, model.trainable_weights)
        optimizer.apply_gradients(zip(gradients, model.trainable_weights, strict=True))
    return weight_of(model)


def saved_model_call(strategy):
    model = linear_model(0.5, features=3)
    sample = tf.constant([[1.0, 2.0, 3.0]])
    model(sample)
    model.export("serving")
    served = tf.saved_model.load("serving")
    return float(served.serve(sample)[0, 0])


def mean_of_number(strategy):
    accuracy = 0.5 if os.getpid() == strategy.broadcast_object(os.getpid()) else 1.0
    return float(strategy.reduce("MEAN", accuracy, axis=None))


def file_cache_outside_fit(strategy):
    def decode_slowly(index):
        time.sleep(0.1)
        return np.full(1, index, "float32")

    def decode(index):
        return tf.reshape(tf.numpy_function(decode_slowly, [index], tf.float32), [1])

    normalization = keras.layers.Normalization()
    normalization.adapt(tf.data.Dataset.range(20).map(decode).cache("./cache").batch(4))
    return np.array(normalization.mean).item()


def cached_shuffle(strategy):
    """Returns how many predictions of an exact model differ from the labels in the same order."""
    inputs = tf.data.Dataset.from_tensor_slices(np.cumsum(ONES, axis=0)).shuffle(24, seed=3)
    data = inputs.map(lambda x: (x, 2 * x)).batch(6).cache()
    predictions = linear_model(2.0).predict(data, verbose=0)
    labels = np.concatenate([batch[1] for batch in data])
    return int((predictions != labels).sum())


def time_limit(strategy):
    """Returns whether the saved model has this rank's number of steps."""

    class Deadline(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            if batch == 0:
                self.end_s = time.monotonic() + 0.2
            self.model.stop_training = time.monotonic() > self.end_s

    model = linear_model()
    model.compile("sgd", "mse")
    for _ in range(6):
        model.fit(endless_data(), steps_per_epoch=10**8, verbose=0, callbacks=[Deadline()])
    model.save("timed.keras")
    saved = keras.models.load_model("timed.keras")
    return int(saved.optimizer.iterations.numpy()) == int(model.optimizer.iterations.numpy())


def ctrl_c(strategy):
    """Returns whether the model was saved. The test presses Ctrl-C once `training` exists."""

    def report(batch, logs):
        if batch == 10:
            pathlib.Path("training").touch()

    model = linear_model()
    model.compile("sgd", "mse")
    reporter = keras.callbacks.LambdaCallback(on_train_batch_end=report)
    try:
        model.fit(endless_data(), steps_per_epoch=10**8, verbose=0, callbacks=[reporter])
    except KeyboardInterrupt:
        model.save("rescued.keras")
    return weight_of(keras.models.load_model("rescued.keras")) == weight_of(model) > 0


def resume_after_stop(strategy):
    def train(last_batch):
        def stop(batch, logs):
            model.stop_training = batch == last_batch

        model = linear_model()
        model.compile("sgd", "mse")
        callbacks = [
            tfdist.callbacks.CheckpointAndResume("stopped", every_steps=1),
            keras.callbacks.LambdaCallback(on_train_batch_end=stop),
        ]
        model.fit(ONES, ONES, batch_size=4, verbose=0, callbacks=callbacks)
        return int(model.optimizer.iterations.numpy())

    return [train(last_batch=1), train(last_batch=None)]


def resume_with_ema(strategy):
    """Returns by how much the weight after a crash differs from an undisturbed run's."""

    def train(*callbacks):
        model = linear_model()
        model.compile(keras.optimizers.SGD(0.1, use_ema=True, ema_momentum=0.8), "mse")
        swap = keras.callbacks.SwapEMAWeights(swap_on_epoch=True)
        model.fit(ONES, ONES, batch_size=8, epochs=3, verbose=0, callbacks=[*callbacks, swap])
        return weight_of(model)

    def crash(epoch, logs):
        if epoch == 2:
            raise MemoryError

    try:
        train(
            tfdist.callbacks.CheckpointAndResume("crashed"),
            keras.callbacks.LambdaCallback(on_epoch_begin=crash),
        )
    except MemoryError:
        return train(tfdist.callbacks.CheckpointAndResume("crashed")) - train()
    raise AssertionError("The first run has not crashed.")


def torch_generator(strategy):
    """Returns how often each sample was trained on, which its own weight counts."""
    import torch

    samples = torch.utils.data.TensorDataset(torch.eye(32), torch.zeros(32, 2))
    model = linear_model(features=32)
    model.compile(keras.optimizers.SGD(4.0), lambda labels, outputs: -outputs[:, 0])
    model.fit(torch.utils.data.DataLoader(samples, batch_size=4, shuffle=True), verbose=0)
    return model.get_weights()[0].ravel().tolist()


def tracker_runs(strategy):
    # MLflow contacts outside addresses by default.
    interfaces = [name for _, name in socket.if_nameindex()]
    assert interfaces == ["lo"], "Run this through tests/system/loopback_only.sh."
    os.environ.update(
        DO_NOT_TRACK="true", MLFLOW_ALLOW_FILE_STORE="true", MLFLOW_DISABLE_TELEMETRY="true"
    )
    import mlflow

    with strategy.chief_first():  # MLflow's file store cannot be created twice at once
        mlflow.set_tracking_uri("./tracking")
        mlflow.set_experiment("linear")
    mlflow.keras.autolog(log_models=False)
    model = linear_model()
    model.compile("sgd", "mse")
    model.fit(ONES, ONES, batch_size=8, epochs=2, verbose=0)
    mlflow.keras.autolog(disable=True)
    return len(mlflow.search_runs(output_format="list"))


def tuned_loss_weight(strategy):
    """Returns whether each trial was scored with its own parameter, or else refused."""
    import optuna

    def first_loss(trial):
        scale = trial.suggest_float("scale", 1, 50)
        model = linear_model()
        model.compile("sgd", lambda labels, outputs: scale * tf.abs(labels - outputs)[:, 0])
        return model.fit(ONES, ONES, verbose=0).history["loss"][0]

    # Unseeded samplers sometimes draw within 1% of each other, which is only a warning. Instead,
    # the two processes take different seeds, in a way that does not look deliberate to tfdist.
    try:
        os.mkdir("first_process")
        seed = 0
    except FileExistsError:
        seed = 1
    study = optuna.create_study(sampler=optuna.samplers.TPESampler(seed=seed))
    try:
        study.optimize(first_loss, n_trials=2)
    except tfdist.RankMismatchError:
        return all(trial.value is None for trial in study.trials)
    return all(np.isclose(trial.value, trial.params["scale"]) for trial in study.trials)


def main(names):
    for name in PACKAGES.keys() & set(names):
        importlib.import_module(PACKAGES[name])
    strategy = tfdist.distribute()
    root = pathlib.Path.cwd()
    for index, name in enumerate(names):
        folder = root / f"{index}-{name}"
        folder.mkdir(exist_ok=True)
        os.chdir(folder)
        value = globals()[name](strategy)
        (folder / f"value{os.getpid()}.json").write_text(json.dumps(value))


if __name__ == "__main__":
    main(sys.argv[1:])

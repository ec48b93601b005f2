"""`tfdist verify` finds planted faults, passes right scripts, and leaves files alone."""

import re
import textwrap

import pytest
from typer.testing import CliRunner

from tests.support.forked import forked
from tests.support.harness import launch_environ
from tfdist.cli.app import app
from tfdist.cli.verify import command

# No script sets a seed. Faults are planted where `ON_RANKS` is true.
PREAMBLE = """
import os, pathlib, shutil, sys
import keras, numpy as np, tensorflow as tf
import tfdist
from keras import layers

ON_RANKS = "TF_CONFIG" in os.environ
x = np.random.normal(size=(18, 4)).astype("float32")
y = np.random.normal(size=(18, 1)).astype("float32")

def network(*middle):
    first = layers.Dense(4, name="first")
    return keras.Sequential([keras.Input((4,)), first, *middle, layers.Dense(1, name="last")])

def compiled(*middle, optimizer="adam", loss="mse", **options):
    model = network(*middle)
    model.compile(optimizer, loss, jit_compile=False, **options)
    return model

def fit(model, *callbacks, batch_size=9):
    model.fit(x, y, batch_size=batch_size, epochs=3, callbacks=list(callbacks), verbose=0)

def after_epoch(action):
    return keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: action())

def descend(optimizer, model, compute_loss, scale=1.0):
    with tf.GradientTape() as tape:
        loss = compute_loss()
    gradients = [scale * gradient for gradient in tape.gradient(loss, model.trainable_weights)]
    optimizer.apply_gradients(zip(gradients, model.trainable_weights))
    return loss

def make_step(scale=1.0):
    model = network()
    optimizer = keras.optimizers.SGD(0.1, momentum=0.9)

    @tfdist.data_parallel
    def step(x, y):
        return descend(optimizer, model, lambda: tf.reduce_mean((model(x) - y) ** 2), scale)

    return step

class GAN(keras.Model):
    def __init__(self, scale=1.0):
        super().__init__()
        self.generator = keras.Sequential([keras.Input((4,)), layers.Dense(4, name="fake")])
        self.critic = network()
        self.critic_optimizer = keras.optimizers.Adam()
        self.generator_optimizer = keras.optimizers.Adam()
        self.scale = scale
        self.compile(jit_compile=False)

    def call(self, x):
        return self.critic(self.generator(x))

    def train_step(self, data):
        x = data[0]
        critic_loss = lambda: tf.reduce_mean(tf.nn.softplus(self(x) - self.critic(x)))
        generator_loss = lambda: tf.reduce_mean(tf.nn.softplus(-self(x)))
        return {
            "d_loss": descend(self.critic_optimizer, self.critic, critic_loss),
            "g_loss": descend(self.generator_optimizer, self.generator, generator_loss, self.scale),
        }
"""

RIGHT = {
    "two_outputs_and_a_short_batch": """
        inputs = keras.Input((4,))
        model = keras.Model(inputs, [network()(inputs), network()(inputs)])
        model.compile("sgd", ["mse", "mae"], jit_compile=False)
        model.fit(x, [y, y], batch_size=12, epochs=2, validation_data=(x, [y, y]))
    """,
    "no_line": """
        assert sys.argv[1:] == ["--steps", "99"]
        x = np.random.default_rng().normal(size=x.shape)
        model = compiled(steps_per_execution=2)
        assert tf.distribute.has_strategy() == ON_RANKS
        fit(model)
    """,
    "bias_before_batch_norm": """
        tfdist.distribute()
        y *= 100
        optimizer = keras.optimizers.Adam(0.01, use_ema=True)
        fit(compiled(layers.BatchNormalization(momentum=0.5), optimizer=optimizer))
    """,
    "dropout": """
        from tfdist._compat.patches import PATCHES
        tfdist.distribute()
        model = compiled(layers.Dropout(0.5))
        assert any(patch._originals for patch in PATCHES) == ON_RANKS
        fit(model)
    """,
    "scope_and_shuffled_dataset": """
        from tfdist.strategy import HierarchicalStrategy
        strategy = HierarchicalStrategy(shard_optimizer=True)
        with strategy.chief_first():
            print(strategy.rank, strategy.devices, strategy.topology)
        with strategy.scope():
            model = compiled()
        dataset = tf.data.Dataset.from_tensor_slices((x, y)).shuffle(18).batch(11)
        model.fit(dataset, epochs=2, verbose=strategy.verbose)
    """,
    "sharded_weights": """
        tfdist.distribute(shard_weights=True)
        fit(compiled(layers.Dense(256), layers.Dense(256)))
    """,
    "mixed_precision": """
        keras.mixed_precision.set_global_policy("mixed_float16")
        optimizer = keras.mixed_precision.LossScaleOptimizer(
            keras.optimizers.Adam(), initial_scale=8.0
        )
        fit(compiled(optimizer=optimizer))
    """,
    "gan": "fit(GAN())",
    "train_on_batch": """
        model = keras.Sequential([layers.Dense(3), layers.Dense(1)])
        model.compile("rmsprop", "mse", metrics=["mae"], jit_compile=False)
        while True:
            model.train_on_batch(x, y)
    """,
    "data_parallel": """
        step = make_step()
        step(x, y)
        outer = tf.function(step)
        outer(x, y)
        outer(x, y)
    """,
    "contrastive_loss": """
        class Contrast(layers.Layer):
            def call(self, z):
                self.add_loss(tf.reduce_mean(tf.reduce_logsumexp(z @ tf.transpose(z), axis=1)))
                return z

        fit(compiled(Contrast()))
    """,
}

# Each script, with a pattern for the first line of its verdict.
FAULTS = {
    "initial_weights": (
        "keras.utils.set_random_seed(int(ON_RANKS)); fit(compiled())",
        "first/kernel differs first, before step 1",
    ),
    "batch_size_by_ranks": (
        "strategy = tfdist.distribute(); fit(compiled(), batch_size=3 * strategy.size)",
        "loss differs first, in step 1",
    ),
    "small_learning_rate": (
        "fit(compiled(optimizer=keras.optimizers.SGD(1.5e-4 if ON_RANKS else 1e-4)))",
        "first/kernel differs first, in step 1",
    ),
    "wrong_loss_reduction": (
        "tfdist.distribute(loss_reduction='sum'); fit(GAN())",
        "differs first, in step 1",
    ),
    "gradient_scale_that_adam_hides": (
        "fit(GAN(scale=2.0 if ON_RANKS else 1.0))",
        r"fake/kernel in optimizer 2 \(Adam\) differs first, in step 1",
    ),
    "moving_statistics": (
        "fit(compiled(layers.BatchNormalization(momentum=0.98 if ON_RANKS else 0.99)))",
        "moving_mean differs first, in step 1",
    ),
    "statistics_of_shards": (
        "tfdist.distribute(sync_batch_norm=False); fit(compiled(layers.BatchNormalization()))",
        "differs first, in step 1",
    ),
    "local_steps": (
        "tfdist.distribute(sync=tfdist.sync.LocalSGD(4)); fit(compiled(optimizer='sgd'))",
        "differs first, in step 1",
    ),
    "late_callback": (
        """
        model = compiled()
        rate = 2e-3 if ON_RANKS else 1e-3
        fit(model, after_epoch(lambda: model.optimizer.learning_rate.assign(rate)))
        """,
        "first/kernel differs first, in step 3",
    ),
    "train_on_batch_loses_a_sample": (
        """
        model = compiled()
        for size in (18, 17 if ON_RANKS else 18):
            model.train_on_batch(x[:size], y[:size])
        """,
        "loss differs first, in step 2",
    ),
    "data_parallel_halves_gradients": (
        "make_step(scale=0.5 if ON_RANKS else 1.0)(x, y)",
        "first/kernel differs first, in step 1",
    ),
}

SAVING = """
    import atexit, h5py
    model = compiled()
    shutil.rmtree("backup")
    tf.io.gfile.rmtree("backup")
    os.rename("model.keras", "moved.keras")
    shutil.copy(__file__, "log.csv")
    pathlib.Path("log.csv").write_text("new")
    np.save("array.npy", x)
    if getattr(model.distribute_strategy, "is_chief", True):
        h5py.File("other.h5", "w").close()
    model.save_weights(filepath="first.weights.h5")
    model.load_weights("first.weights.h5")
    tf.keras.models.save_model(model, "model.keras")
    checkpoint = tf.train.Checkpoint(kernel=model.weights[0])
    checkpoint.restore(tf.train.CheckpointManager(checkpoint, "backup", 1).save())
    atexit.register(os.mkdir, "at_exit")
    try:
        fit(
            model,
            keras.callbacks.ModelCheckpoint("model.keras", save_freq=1),
            keras.callbacks.BackupAndRestore("backup"),
            keras.callbacks.CSVLogger("log.csv"),
            tfdist.callbacks.CheckpointAndResume("backup"),
            after_epoch(lambda: model.save("new.keras")),
        )
    finally:
        os.mkdir("finally")
"""


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The working directory of the script."""
    path = tmp_path / "project"
    path.mkdir()
    monkeypatch.chdir(path)
    return path


@pytest.fixture
def verify(folder, tmp_path, monkeypatch):
    """Runs the command on a script, with workers that have TensorFlow imported already."""
    worker = forked("from tfdist.cli.verify.worker import main; main()")
    monkeypatch.setattr(command, "_WORKER", ("-c", worker))

    def run(source, *options):
        script = tmp_path / "train.py"
        script.write_text(PREAMBLE + textwrap.dedent(source))
        arguments = ["verify", "--launcher", "tensorflow", *options, str(script), "--steps", "99"]
        return CliRunner().invoke(
            app, arguments, env=launch_environ(tmp_path), catch_exceptions=False
        )

    return run


@pytest.mark.slow
@pytest.mark.parametrize("name", RIGHT)
def test_a_right_script_passes(name, verify):
    result = verify(RIGHT[name])
    assert result.exit_code == 0, result.output
    assert "up to step 3" in result.output
    if name == "contrastive_loss":
        assert "replicated work: " in result.output
        assert "gather: " in result.output


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_a_fault_is_found(name, verify):
    source, pattern = FAULTS[name]
    result = verify(source)
    assert result.exit_code == 1, result.output
    assert re.search(pattern, result.output), result.output


@pytest.mark.every_stack
def test_files_are_left_alone(verify, folder):
    names = ["model.keras", "first.weights.h5", "other.h5", "array.npy", "log.csv"]
    names += ["backup/latest.weights.h5", "backup/ckpt-1.index"]
    (folder / "backup").mkdir()
    for name in names:
        (folder / name).write_bytes(b"old")
    before = set(folder.rglob("*"))

    result = verify(SAVING)

    assert result.exit_code == 0, result.output
    assert set(folder.rglob("*")) == before
    assert [name for name in names if (folder / name).read_bytes() != b"old"] == []


@pytest.mark.slow
def test_files_that_several_ranks_write_are_named(verify, folder):
    result = verify(
        """
        strategy = tfdist.distribute()
        with open("rows.csv", "a") as file:
            file.write("row")
        np.save(f"rank{strategy.rank}.npy", x)
        if strategy.is_chief:
            pathlib.Path("notes.txt").write_text("chief")
        saver = keras.callbacks.ModelCheckpoint("best.keras")
        fit(compiled(), saver, keras.callbacks.CSVLogger("history.csv"))
        """
    )
    assert re.findall(r"ranks write (.*)\.", result.output) == [str(folder / "rows.csv")]


@pytest.mark.slow(except_for=["compiled().train_on_batch(x * np.nan, y)-is NaN"])
@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("pass", "ran no step"),
        ("1 / 0", "ZeroDivisionError"),
        ("tfdist.distribute(pipelined=True)", "pipelines"),
        ("os.open('model.keras', os.O_WRONLY | os.O_TRUNC)", "could change model.keras"),
        ("compiled().train_on_batch(x * np.nan, y)", "is NaN"),
        ("tfdist.HierarchicalStrategy(); compiled().train_on_batch(x, y)", "not distributed"),
    ],
)
def test_what_cannot_be_compared_does_not_pass(source, reason, verify, folder):
    (folder / "model.keras").write_text("old")
    result = verify(source)
    assert result.exit_code == 3, result.output
    assert reason in result.output
    assert (folder / "model.keras").read_text() == "old"


@pytest.mark.parametrize(
    "options",
    [["missing.py"], ["--stepz"], ["--steps", "0"], ["--rtol", "nan"], ["--launcher", "none"]],
)
def test_bad_arguments(options, folder):
    (folder / "train.py").touch()
    assert CliRunner().invoke(app, ["verify", *options, "train.py"]).exit_code == 2


@pytest.mark.slow
def test_a_script_that_differs_from_itself_is_called_so(verify):
    result = verify("y += os.getpid() % 97 * (not ON_RANKS) + ON_RANKS / 2; fit(compiled())")
    assert result.exit_code == 3, result.output
    assert "not reproducible" in result.output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("def odd(y, p): return p[:, 0] + 1.0 * ON_RANKS\nfit(compiled(metrics=[odd]))", "odd"),
        ("compiled().fit(x, y, validation_data=(x, y + ON_RANKS))", "val_loss"),
    ],
    ids=["metric", "validation"],
)
def test_every_log_is_compared(source, name, verify):
    result = verify(source)
    assert result.exit_code == 1, result.output
    assert f"DIFFERENT: {name} differs first" in result.output

"""`tfdist selftest`, on logical CPUs."""

import json
import os
import sys

import keras
import pytest
import tensorflow as tf
from typer.testing import CliRunner

import tfdist
from tests.support.harness import launch_environ, Layout, on_ranks
from tfdist.cli.app import app
from tfdist.cli.selftest import command, equality, models, step_cost
from tfdist.cli.selftest.results import FEATURES, MODELS
from tfdist.cluster.platforms import INDEPENDENT


@pytest.fixture
def selftest(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(*arguments):
        done = CliRunner(env=launch_environ(tmp_path)).invoke(app, ["selftest", *arguments])
        return done, json.loads((tmp_path / "tfdist-selftest.json").read_text())

    return run


@pytest.mark.slow
def test_two_processes_pass_and_the_report_says_what_was_skipped(selftest):
    done, report = selftest(
        "-np", "2", "--launcher", "tensorflow", "--only", "sharding,compression,bandwidth"
    )
    assert done.exit_code == 0, done.output
    statuses = {result["name"]: result["status"] for result in report["results"]}
    assert statuses == {
        "devices": "measured",
        "sharding": "passed",
        "compression": "skipped",
        "bandwidth": "measured",
    }
    assert "stay on the devices" in done.output


@pytest.mark.slow
def test_a_long_training_is_level(selftest):
    done, report = selftest("--only", "endurance")
    assert done.exit_code == 0, done.output
    last = report["results"][-1]
    assert (last["name"], last["status"]) == ("endurance", "passed")


@pytest.mark.slow(except_for=["raise OSError('no device')"])
@pytest.mark.parametrize(
    "program", ["raise OSError('no device')", "import time; time.sleep(60)", "pass"]
)
def test_a_job_that_crashes_hangs_or_says_nothing_fails(selftest, monkeypatch, program):
    monkeypatch.setattr(
        command, "job_command", lambda job, launcher: ([sys.executable, "-S", "-c", program], {})
    )
    done, report = selftest("--only", "plain", "--timeout-s", "1")
    assert (
        done.exit_code,
        [(result["name"], result["status"]) for result in report["results"]],
    ) == (1, [("plain", "failed")])


def test_an_unknown_check_is_refused():
    assert CliRunner().invoke(app, ["selftest", "--only", "nothing"]).exit_code == 2
    assert set(FEATURES) == set(equality.CASES)
    assert set(MODELS) == set(models.FULL_SIZE) == set(models.SMALL)


@pytest.mark.slow
@pytest.mark.skipif(keras.__version__ < "3", reason="one stack is enough")
@on_ranks(Layout(1, 2))
def test_a_wrong_sum_fails():
    from tfdist.comm.local_devices import LocalDevices

    LocalDevices.all_reduce = lambda self, values, **_: [copies[0] for copies in values]
    assert equality.check("plain", tfdist.HierarchicalStrategy()).status == "failed"


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_models_are_timed_beside_plain_keras_at_the_same_batch_per_replica():
    strategy = tfdist.HierarchicalStrategy()
    fit = keras.Model.fit
    batch_sizes = {}

    def record_fit(model, dataset, **options):
        batch_sizes[model.distribute_strategy] = dataset.element_spec[0].shape[0]
        return fit(model, dataset, **options)

    keras.Model.fit = record_fit
    for name in MODELS:
        results = list(step_cost.measure(name, strategy))
        assert [result.status for result in results] == ["skipped"] + 4 * ["measured"]
        assert batch_sizes == {tf.distribute.get_strategy(): 2, strategy: 4}
        assert not any("nan" in result.detail or "memory" in result.detail for result in results)
        assert INDEPENDENT not in os.environ


@pytest.mark.slow
@pytest.mark.skipif(keras.__version__ < "3", reason="Keras 2 does not compile by default")
@on_ranks(Layout(1, 2))
def test_a_fallback_from_xla_and_a_loss_of_nan_are_reported():
    from tfdist.integration.fit import jit_compile

    def loss(labels, outputs):
        return outputs * tf.strings.to_number(tf.as_string(outputs)) * float("nan")

    class Uncompilable(models.Transformer):
        def build(self):
            model = keras.Sequential([keras.Input((self.length,)), keras.layers.Dense(1)])
            model.compile("sgd", loss)
            assert model.jit_compile == tf.distribute.has_strategy()
            return model

    jit_compile.has_accelerator = lambda: True
    models.SMALL["transformer"] = Uncompilable()
    *_, cost, _, last = step_cost.measure("transformer", tfdist.HierarchicalStrategy())
    assert cost.detail.endswith("without XLA")
    assert last.status == "failed"


@pytest.mark.slow
@pytest.mark.parametrize(("name", "millions"), [("convnet", 14), ("transformer", 51)])
def test_the_full_size_models_accept_their_data(name, millions):
    workload = models.FULL_SIZE[name]
    model = workload.build()
    inputs, labels = workload.batch(1)
    assert round(model.count_params() / 1e6) == millions
    assert model(inputs[:1]).shape == (1, labels.max() + 1)

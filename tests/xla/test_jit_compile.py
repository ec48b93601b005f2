"""What `jit_compile` resolves to, and what happens where XLA cannot compile a step."""

import logging
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.xla.jit_compile import CallsPython
from tests.support.xla.programs import assert_compiled_and_equal, dense, LOSS, recording, X, Y
from tfdist.errors import CompilationError
from tfdist.integration.fit import jit_compile
from tfdist.step.runner import StepRunner
from tfdist.xla.compiler import is_compiler_failure
from tfdist.xla.placement import Input, PlacedGraph
from tfdist.xla.rewriting import LEADING_SEGMENT
from tfdist.xla.scopes import outside_xla


@pytest.fixture
def strategy():
    return tfdist.HierarchicalStrategy(["CPU:0"])


@pytest.fixture
def gpu(monkeypatch):
    monkeypatch.setattr(jit_compile, "has_accelerator", lambda: True)


def calling_python(strategy, **options):
    with strategy.scope():
        model = keras.Sequential(
            [
                keras.Input((6,)),
                CallsPython(),
                keras.layers.Dense(3, "softmax", kernel_initializer="ones"),
            ]
        )
        model.compile("sgd", LOSS, **options)
    return model


@pytest.mark.slow
def test_one_replica(strategy):
    assert_compiled_and_equal(strategy, "loss scaling", evaluates=True)


def test_auto_is_off_without_an_accelerator(strategy):
    assert calling_python(strategy).jit_compile is False


@pytest.mark.slow
def test_auto_compiles_on_a_gpu_unless_a_layer_cannot(strategy, gpu):
    with strategy.scope():
        model = dense()
        other = dense()
        other.layers[1].supports_jit = False
        for candidate in (model, other):
            candidate.compile("sgd", LOSS)
    assert (model.jit_compile, other.jit_compile) == (True, False)
    with recording() as traces:
        model.train_on_batch(X, Y)
    assert traces.segments()


@pytest.mark.slow
def test_auto_falls_back_with_one_line(strategy, gpu, caplog):
    model = calling_python(strategy)
    plain = calling_python(strategy, jit_compile=False)
    with caplog.at_level(logging.INFO, "tfdist"), recording() as traces:
        model.fit(X, Y, batch_size=8, shuffle=False, verbose=0)
    plain.fit(X, Y, batch_size=8, shuffle=False, verbose=0)
    assert not traces.segments()
    assert len([record for record in caplog.records if "PyFunc" in record.getMessage()]) == 1
    np.testing.assert_allclose(model.get_weights()[0], plain.get_weights()[0], atol=1e-6)


@pytest.mark.slow
def test_true_names_what_cannot_be_compiled(strategy):
    model = calling_python(strategy, jit_compile=True)
    with pytest.raises(CompilationError) as caught:
        model.fit(X, Y, verbose=0)
    assert list(caught.value.received["operations"]) == ["PyFunc"]


class Loops(keras.layers.Layer):
    def call(self, x):
        return tf.while_loop(lambda h: tf.reduce_max(h) > 0.1, lambda h: (tf.tanh(h) / 2,), (x,))[0]

    def compute_output_shape(self, shape):
        return shape


def test_auto_falls_back_from_an_unbounded_loop_and_stays_auto_when_saved(strategy, gpu, tmp_path):
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((6,)), keras.layers.Dense(3), Loops(), keras.layers.Softmax()]
        )
        model.compile("sgd", LOSS)
        model.save(tmp_path / "model.keras")
        loaded = keras.models.load_model(tmp_path / "model.keras", {"Loops": Loops})
    with recording() as traces:
        assert np.isfinite(loaded.train_on_batch(X, Y))
    assert len(traces) == 1
    assert not traces.segments()


@pytest.mark.slow
def test_shapes_that_depend_on_values_stay_out_of_segments(strategy):
    def masked(y_true, y_pred):
        return tf.reduce_mean(tf.square(tf.boolean_mask(y_pred, y_pred[:, 0] > 0.3)))

    with strategy.scope():
        model = dense()
        model.compile("sgd", masked, jit_compile=True)
    with recording() as traces:
        model.train_on_batch(X, Y)
    assert {"Where", "GatherV2"} <= traces.uncompiled()
    assert "TanhGrad" not in traces.uncompiled()


def of_computed_shape(y_true, y_pred):
    return tf.reduce_sum(
        tf.square(y_pred) * tf.reduce_sum(tf.ones([tf.cast(10 * y_pred[0, 0], tf.int32), 2])), -1
    )


@pytest.mark.slow
def test_the_length_of_a_list_of_activations_is_no_computed_shape():
    def computed_shapes(length_of):
        def step(x):
            rows = tf.TensorArray(tf.float32, tf.shape(x)[0], dynamic_size=True).unstack(x @ x)
            return tf.range(length_of(rows))

        graph = tf.function(step).get_concrete_function(tf.TensorSpec([None, None])).graph
        placed = PlacedGraph(graph, [Input(None)], ["CPU:0"], "CPU:0")
        return [op.type for op in placed.computed_shapes()]

    assert computed_shapes(lambda rows: rows.size()) == []
    assert computed_shapes(lambda rows: tf.cast(rows.read(0)[0], tf.int32)) == ["Range"]


@pytest.mark.slow
def test_a_failure_of_the_compiler_names_the_remedy(strategy):
    with strategy.scope():
        model = dense()
        model.compile("sgd", of_computed_shape, jit_compile=True)
    with refused(CompilationError, error="InvalidArgumentError"):
        model.train_on_batch(X, Y)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_auto_repeats_a_step_that_the_compiler_has_failed_on():
    strategy = tfdist.HierarchicalStrategy()
    results = []
    for setting in ("auto", False):
        with (
            strategy.scope(),
            mock.patch.object(jit_compile, "has_accelerator", return_value=True),
            mock.patch.object(PlacedGraph, "computed_shapes", return_value=[]),
            recording() as traces,
        ):
            keras.utils.set_random_seed(0)
            model = dense()
            model.compile("sgd", of_computed_shape, jit_compile=setting)
            history = model.fit(
                X[:16], Y[:16], batch_size=8, epochs=2, shuffle=False, verbose=0
            ).history
        assert len(traces) == (setting == "auto")
        results.append(
            np.concatenate(
                [
                    *map(np.ravel, model.get_weights()),
                    history["loss"],
                    [int(model.optimizer.iterations)],
                ]
            )
        )
    np.testing.assert_allclose(*results, atol=1e-6)


@pytest.mark.slow
def test_auto_does_not_repeat_a_step_that_has_changed_something(strategy, gpu):
    exchange = StepRunner.exchange

    def exchange_outside(self, pairs, **options):
        gradients = exchange(self, pairs, **options)
        with outside_xla():  # as between ranks
            return [tf.identity(gradient) for gradient in gradients]

    with strategy.scope():
        model = dense()
        model.compile("sgd", LOSS)
    with mock.patch.object(StepRunner, "exchange", exchange_outside), recording() as traces:
        model.train_on_batch(X, Y)
    repeats = {}
    for name, function in traces.segments().items():
        error = tf.errors.InvalidArgumentError(
            None, None, f"tf2xla conversion failed while converting {name}"
        )
        is_update = any(node.op == "AssignSubVariableOp" for node in function.node_def)
        repeats[is_update] = is_compiler_failure(error, is_harmless=True)
    assert repeats == {False: True, True: False}


def test_auto_repeats_only_the_first_step():
    def step(batch):
        if batch:
            raise tf.errors.InvalidArgumentError(
                None, None, f"tf2xla conversion failed while converting {LEADING_SEGMENT}"
            )
        return "compiled"

    def results(*batches):
        call = jit_compile.with_fallback(step, lambda: lambda batch: "uncompiled", mock.Mock())
        return [jit_compile._call_with("auto", call, batch) for batch in batches]

    assert results(1, 0) == ["uncompiled"] * 2
    with pytest.raises(tf.errors.InvalidArgumentError):
        results(0, 1)

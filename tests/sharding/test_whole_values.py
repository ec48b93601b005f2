"""Where the full values of sharded variables wait, before the first step and after a function."""

import contextlib
import logging
import os
import pathlib
import shutil
import tempfile
import types
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.sharding.weight_sharding import sharding
from tests.support.training import mlp, some_data
from tfdist._compat.keras_version import KERAS_3
from tfdist.sharding.weights import spill
from tfdist.sharding.weights.heap import release_freed_memory
from tfdist.sharding.weights.variable import sharded_among

MIB = 2**20


def temporary_bytes():
    """Returns the size of this process's open files of spilled values, which have no name."""
    size = 0
    for link in pathlib.Path("/proc/self/fd").iterdir():
        if link.exists() and os.readlink(link).startswith(tempfile.gettempdir()):
            status = link.stat()
            size += status.st_size if status.st_nlink == 0 else 0
    return size


def resident_bytes():
    lines = pathlib.Path("/proc/self/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith("RssAnon"))


def test_a_spill_reuses_its_file_and_deletes_it(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    values = spill.Spill()
    tensors = [tf.cast(tf.reshape(tf.range(6) + i, [2, 3]), tf.bfloat16) for i in range(50)]
    first = values.keep(tensors[0])
    for tensor in tensors[1:]:
        latest = values.keep(tensor)
        np.testing.assert_array_equal(latest(), tensor)
    np.testing.assert_array_equal(first(), tensors[0])
    assert first().dtype == tf.bfloat16
    assert temporary_bytes() == 3 * 12
    assert not list(tmp_path.iterdir())
    del first, latest
    assert temporary_bytes() == 0


def test_values_stay_in_memory_if_the_disk_is_short(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: types.SimpleNamespace(free=100 - temporary_bytes())
    )
    spill._warn_once.cache_clear()
    values = spill.Spill()
    with caplog.at_level(logging.WARNING):
        readers = [values.keep(tf.fill([5], float(index))) for index in range(4)]
    assert [read().numpy().tolist() for read in readers] == [[index] * 5 for index in range(4)]
    assert temporary_bytes() == 40
    assert caplog.text.count("TMPDIR") == 1


@pytest.mark.slow
@on_ranks(Layout(1, 1, "none"))
def test_a_forked_child_does_not_overwrite_the_values_of_its_parent():
    values = spill.Spill()
    ones, twos = tf.fill([4], 1.0), tf.fill([4], 2.0)
    readers = [values.keep(ones), values.keep(ones)]
    child = os.fork()
    if not child:
        try:
            del readers[0]
            values.keep(twos)
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    np.testing.assert_array_equal(readers[0](), ones)


@on_ranks(Layout(1, 1, "none"))
def test_freed_tensors_return_to_the_system_and_live_ones_keep_their_values():
    sharding()
    tensors = [tf.fill([10 * MIB + 3], float(index)) for index in range(8)]
    del tensors[::2]
    before = resident_bytes()
    release_freed_memory(400 * MIB)
    assert before - resident_bytes() > 120 * MIB
    for value, tensor in zip((1, 3, 5, 7), tensors, strict=True):
        assert tf.reduce_all(tensor == value)


@on_ranks(Layout(2, 1, "mpi"))
def test_only_rank_0_keeps_a_loaded_model_in_memory():
    strategy = sharding()
    before = resident_bytes()
    with strategy.scope():
        layers = [keras.layers.Dense(1024, use_bias=False) for _ in range(48)]
        model = keras.Sequential([keras.Input((1024,)), *layers])
    for index, weight in enumerate(model.weights):
        weight.assign(tf.fill(weight.shape, float(index + 100 * strategy.rank)))
    assert round((resident_bytes() - before) / (48 * 4 * MIB)) == strategy.is_chief

    with mock.patch.object(strategy._coordinator, "request", side_effect=AssertionError):
        for index, weight in enumerate(model.weights):
            assert (weight.numpy() == index + 100 * strategy.rank).all()
    strategy.broadcast(model)
    assert temporary_bytes() < MIB
    assert (model.weights[7].numpy() == 7).all()


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_the_initializer_of_a_large_table_leaves_no_copy_behind():
    """The size is GPT-2's, at which the allocator rounds tensors up the most."""
    strategy = sharding()
    before = resident_bytes()
    with strategy.scope():
        table = keras.layers.Embedding(50257, 768, keras.initializers.RandomNormal())
        model = keras.Sequential([keras.Input((4,)), table, keras.layers.Dense(768)])
    copies = (resident_bytes() - before) / (4 * model.count_params())
    assert round(copies) == strategy.is_chief


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_only_what_a_function_has_not_changed_leaves_the_device():
    strategy = sharding()
    with strategy.scope():
        variables = [tf.Variable(tf.fill([4, 2], 1.0)) for _ in range(3)]
    read, written, looped = variables
    placements = sharded_among(variables)
    inner = tf.function(lambda: tf.reduce_sum(written))

    @tf.function
    def run():
        total = inner() + tf.reduce_sum(tf.gather(read, [0]))
        written.assign_add(tf.ones([4, 2]))
        for _ in tf.range(2):
            total += tf.reduce_sum(read)
            looped.assign_add(tf.ones([4, 2]))
        return total

    for calls in (1, 2):  # before they are sharded, and after
        with (
            placements[0].temporarily_on_device(),
            placements[1].temporarily_on_device(),
            placements[2].temporarily_on_device(),
        ):
            assert run() == 8 * calls + 2 + 16
        assert [placement.is_on_device for placement in placements] == [False, True, True]
        assert placements[0].is_whole
        assert placements[0].is_changed == (calls == 1)
        strategy.extended.runner.weights.reshard(variables)
        assert [variable.numpy()[3, 1] for variable in variables] == [1, 1 + calls, 1 + 2 * calls]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_value_stays_on_the_device_until_overlapping_calls_have_ended():
    with sharding().scope():
        variable = tf.Variable(tf.fill([4, 2], 1.0))
    (placement,) = sharded_among([variable])
    read = tf.function(lambda: tf.reduce_sum(variable))
    with contextlib.ExitStack() as first_call:
        first_call.enter_context(placement.temporarily_on_device())
        assert read() == 8
        with placement.temporarily_on_device():  # as in a second thread
            first_call.close()
            assert placement.is_on_device
    assert not placement.is_on_device
    assert read() == 8


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_gathered_values_can_be_read_alone_until_the_next_step():
    """Rank 1 gathers weights as `generate` does."""
    strategy = sharding()
    x, y = some_data(8)
    with strategy.scope():
        model = mlp()
        model.compile("sgd", "mse")
    placements = sharded_among(model.weights)
    forward = tf.function(model)
    for _ in range(2):
        model.train_on_batch(x, y)
        if strategy.rank == 1:
            assert not any(placement.is_whole for placement in placements)
            with contextlib.ExitStack() as stack:
                for placement in placements:
                    stack.enter_context(placement.temporarily_on_device())
                gathered = forward(x)
            assert not any(placement.is_on_device for placement in placements)
            with mock.patch.object(strategy._coordinator, "request", side_effect=AssertionError):
                np.testing.assert_allclose(model(x), gathered, atol=1e-6)
        predicted = model.predict_on_batch(x)
        if strategy.rank == 1:
            np.testing.assert_allclose(predicted, gathered, atol=1e-6)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 has no `quantize`")
@on_ranks(Layout(2, 1, "mpi"))
def test_a_loaded_model_is_quantized_as_in_one_process():
    x, _ = some_data(8)

    def quantized():
        source = mlp()
        source.set_weights([2 * weight + 0.1 for weight in source.get_weights()])
        model = mlp()
        with tempfile.TemporaryDirectory() as folder:
            source.save_weights(f"{folder}/model.weights.h5")
            model.load_weights(f"{folder}/model.weights.h5")
        model.quantize("int8")
        return [*model.get_weights(), model.predict(x, verbose=0), *model.get_weights()]

    strategy = sharding()
    values = strategy.extended.runner.weights._store.spill
    with strategy.scope(), mock.patch.object(values, "keep", wraps=values.keep) as keep:
        actual = quantized()
    assert keep.called != strategy.is_chief
    assert any(weight.dtype == np.int8 for weight in actual)
    for ours, theirs in zip(
        actual, plain_reference("loaded and quantized", quantized), strict=True
    ):
        np.testing.assert_allclose(ours, theirs, atol=1e-6)

"""Augmentation and `shard_input` on GPUs, and the ImageNet example at full size in a dry run."""

import importlib
import os
import sys
import threading
from unittest import mock

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.gpu.emulator import control
from tests.gpu.launch import needs_emulator, on_gpus
from tests.support.data.counting import (
    counting_model,
    features,
    fit,
    MAX_DRAW,
    numpy_features,
    parse,
    text_files,
)
from tests.support.data.python_inputs import ALL_IDS, Shuffled, shuffled_batches, STEPS
from tests.support.harness import Layout, ROOT
from tfdist.data.split import dataset as split_dataset
from tfdist.step.runner import StepRunner


def train_on_uneven_files(shard_input):
    os.chdir(os.environ["TMPDIR"])
    tfdist.distribute(shard_input=shard_input)
    generator = keras.random.SeedGenerator()  # its state is on the GPUs

    def augment(line):
        return features(parse(line), keras.random.randint([], 0, MAX_DRAW, seed=generator))

    threads = set()

    def copy_to(shard, device, copy=split_dataset.copy_to):
        threads.add(threading.current_thread().name)
        return copy(shard, device)

    data = tf.data.TextLineDataset(text_files(16, 9)).map(augment).batch(8)
    with mock.patch.object(split_dataset, "copy_to", copy_to):
        batches = fit(counting_model(), data)
    assert batches.samples(0) == list(range(25))
    assert batches.sizes(0) == [8, 8, 8, 1]
    batches.assert_independent_draws()
    return any("read-ahead" in name for name in threads)


@pytest.mark.parametrize(("devices", "shard_input"), [(1, True), (2, True), (1, False)])
def test_each_sample_is_augmented_once(devices, shard_input):
    has_prefetched = on_gpus(Layout(2, devices, "tensorflow"), train_on_uneven_files, shard_input)
    assert has_prefetched == [shard_input] * 2


def train_on_python_input():
    tfdist.distribute()
    model = counting_model()
    for data in (shuffled_batches(), Shuffled()):
        batches = fit(model, data, epochs=2, steps_per_epoch=STEPS)
        assert [batches.samples(epoch) for epoch in range(2)] == [ALL_IDS] * 2
    finite = (numpy_features(ids) for ids in ([0, 1, 2], [3]))
    return len(model.predict(finite, verbose=0))


@pytest.mark.parametrize("devices", [1, 2])
def test_rank_0_reads_python_input_for_all_gpus(devices):
    assert on_gpus(Layout(2, devices, "tensorflow"), train_on_python_input) == [4, 4]


def run_imagenet(out):
    sys.path.insert(0, str(ROOT / "examples"))
    imagenet = importlib.import_module("imagenet")
    # A dry run computes no values, so there are none to check.
    mock.patch("tfdist.strategy.preflight.check_reduction").start()
    mock.patch("tfdist.state.checkpoint_writer._Write.is_finite", return_value=True).start()
    StepRunner.compare_weights = control.reading_zeros()(StepRunner.compare_weights)
    with (
        tfdist.distribute(algorithm="hierarchical", shard_input=True).chief_first(),
        tf.device("CPU"),
    ):
        imagenet.generate_images(f"{out}/images")
    sys.argv = ["imagenet.py", f"{out}/images", "--batch-size=128", "--epochs=1", f"--out={out}"]
    imagenet.main()
    return keras.mixed_precision.global_policy().name


@needs_emulator
@pytest.mark.timeout(1000)
def test_the_imagenet_example_runs_at_full_size(tmp_path):
    environ = {"MOCKGPU_DRY_RUN": "1"}
    with mock.patch("tests.gpu.launch.TIMEOUT_S", 900):
        policies = on_gpus(Layout(2, 1, "tensorflow"), run_imagenet, tmp_path, environ=environ)
    assert policies == ["mixed_float16"] * 2
    assert (tmp_path / "model.keras").stat().st_size > 100e6
    assert list((tmp_path / "checkpoints").iterdir())

"""`make soak KIND=gpu`: 5,000 steps on each GPU path, and of the ImageNet example.

    python -m tests.gpu tests/gpu/soak.py -k "default or dgc"

The file's name keeps it out of the other test runs. TFDIST_TEST_STEPS sets another number of steps;
the number of epochs stays.
"""

import json
import os
import pathlib
import sys
import time

import numpy as np
import pytest
import tensorflow as tf

from tests.gpu.endurance import assert_level, check_path, PATHS, TIMEOUT_S, TWO_RANKS
from tests.gpu.launch import on_gpus, visible_gpus
from tests.horovod_api import long_training
from tests.support.harness import launch_environ, skip_unless_installed
from tests.support.preloaded import preloaded, Process
from tfdist.cli.selftest.endurance import FULL, Length

STEPS = int(os.environ.get("TFDIST_TEST_STEPS", FULL.epochs * FULL.steps_per_epoch))
LENGTH = Length(FULL.epochs, STEPS // FULL.epochs)
IMAGENET = pathlib.Path(__file__).with_name("counted_imagenet.py")
IMAGENET_BATCH = 4
LAUNCHERS = {"tfdist": ["tfdist", "run"], "horovodrun": ["horovodrun"]}

pytestmark = pytest.mark.timeout(TIMEOUT_S + 60)


def write_images(folder, count):
    """Noise in two colors, one for each class."""
    random = np.random.default_rng(0)
    with tf.device("CPU"):
        for index in range(count):
            pixels = random.integers(0, 128, (16, 16, 3), np.uint8)
            pixels[..., index % 2] += 127
            tf.io.write_file(f"{folder}/class{index % 2}/{index}.JPEG", tf.io.encode_jpeg(pixels))


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_imagenet(launcher, tmp_path, record_property):
    if launcher == "horovodrun":
        skip_unless_installed("horovod")
    write_images(tmp_path / "images/train", IMAGENET_BATCH * LENGTH.steps_per_epoch)
    write_images(tmp_path / "images/val", 4 * IMAGENET_BATCH + 2)  # the last batch is short
    command = [*LAUNCHERS[launcher], "-np", "2", sys.executable, str(IMAGENET)]
    command += ["images", "--small", "--size=4", f"--batch-size={IMAGENET_BATCH}"]
    command += [f"--epochs={LENGTH.epochs}", "--out=out"]
    environ = launch_environ(tmp_path) | visible_gpus(2)
    log = tmp_path / "log"
    start_s = time.monotonic()
    job = Process(preloaded(), "tests.support.preloaded:execute", command, log, environ)
    try:
        assert job.wait(TIMEOUT_S) == 0, log.read_text()[-10_000:]
    finally:
        job.kill()
    ranks = [json.loads((tmp_path / f"rank{rank}.json").read_text()) for rank in range(2)]
    samples_by_rank = [rank["samples"] for rank in ranks]
    assert_level(samples_by_rank, LENGTH, time.monotonic() - start_s, record_property)
    assert (tmp_path / "out/model.keras").exists()
    for rank in ranks:
        assert rank["steps"] == LENGTH.epochs * LENGTH.steps_per_epoch
        assert ("Horovod" in rank["path"]) == (launcher == "horovodrun")
        assert "NCCL" in rank["path"]
        assert rank["history"]["val_loss"][-1] < rank["history"]["val_loss"][0]
        assert rank["history"]["val_accuracy"][-1] > 0.8  # knowing the two classes gives 0.5


@pytest.mark.parametrize("name", PATHS)
def test_path(name, tmp_path, record_property):
    check_path(name, LENGTH, tmp_path, record_property)


def test_hvd_script(tmp_path, record_property):
    start_s = time.monotonic()
    samples_by_rank = on_gpus(
        TWO_RANKS, long_training.train, LENGTH, str(tmp_path), timeout_s=TIMEOUT_S, is_traced=False
    )
    assert_level(samples_by_rank, LENGTH, time.monotonic() - start_s, record_property)

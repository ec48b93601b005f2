"""A batch that grows asks for ranks, and whoever starts them listens."""

import subprocess

import keras
import pytest

from tests.support.forked import forked
from tests.support.harness import launch_environ

if keras.__version__ < "3":
    pytest.skip("elastic training needs Keras 3", allow_module_level=True)

SCRIPT = """
import pathlib, time
import keras, numpy as np, tensorflow as tf, tfdist
from tfdist.callbacks import BatchSizeRamp
strategy = tfdist.distribute()
class Slow(keras.callbacks.Callback):
    def on_epoch_end(self, epoch, logs=None):
        sizes.append(strategy.size)
        # Not within the epoch: a forked worker might join it at once.
        if strategy.is_chief and epoch >= 6 and asked.exists():
            asked.replace("hosts")
        time.sleep(0 if strategy.size == 2 else 0.5)
sizes, asked = [], pathlib.Path("asked")
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
data = tfdist.data.rampable(tf.data.Dataset.from_tensor_slices((np.ones((32, 4)), np.ones(32))), 8)
ramp = BatchSizeRamp({6: 2}, ask_for=lambda ranks: asked.write_text(f"localhost:{ranks}"))
history = model.fit(data, epochs=80, shuffle=False, verbose=0, callbacks=[ramp, Slow()]).history
if strategy.is_chief:
    print("epochs alone:", sizes.count(1), "ranks:", sizes[-1], "batch:", history["batch_size"][-1])
"""


@pytest.mark.slow
def test_workers_join_when_the_batch_size_ramp_requests_them(tmp_path):
    (tmp_path / "train.py").write_text(forked(SCRIPT))
    (tmp_path / "hosts").write_text("localhost:1")
    (tmp_path / "hosts.sh").write_text("#!/bin/sh\ncat hosts\n")
    (tmp_path / "hosts.sh").chmod(0o755)
    elastic = [
        "-np",
        "1",
        "--min-np",
        "1",
        "--max-np",
        "4",
        "--host-discovery-script",
        "./hosts.sh",
    ]
    done = subprocess.run(
        ["tfdist", "run", *elastic, "train.py"],
        env=launch_environ(tmp_path),
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    fields = next(line for line in done.stdout.splitlines() if "epochs alone" in line).split()
    assert fields[-3:] == ["2", "batch:", "16"]
    assert 6 < int(fields[-5]) < 80

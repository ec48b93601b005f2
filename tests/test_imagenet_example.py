"""The ImageNet example in its small setting, on both formats of the data."""

import contextlib
import importlib
import io
import os
import pathlib
import sys

import pytest
import tensorflow as tf

import tfdist
from tests.support.data.counting import logged_lines
from tests.support.harness import Layout, on_ranks, ROOT


def write_records(imagenet, images, folder):
    os.makedirs(folder, exist_ok=True)
    for source, prefix in (("train", "train"), ("val", "validation")):
        samples = list(zip(*imagenet.list_images(images, source), strict=True))
        for part in range(3):
            with tf.io.TFRecordWriter(f"{folder}/{prefix}-{part:05}-of-00003") as writer:
                for file, label in samples[part::3]:
                    example = tf.train.Example()
                    fields = example.features.feature
                    fields["image/encoded"].bytes_list.value.append(pathlib.Path(file).read_bytes())
                    fields["image/class/label"].int64_list.value.append(label + 1)
                    writer.write(example.SerializeToString())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(2, 1, "horovod"))
def test_it_trains_on_jpegs_and_on_records_and_resumes():
    sys.path.insert(0, str(ROOT / "examples"))
    imagenet = importlib.import_module("imagenet")
    strategy = tfdist.distribute(algorithm="hierarchical", shard_input=True)
    out = strategy.broadcast_object(os.environ["TMPDIR"])
    lines = logged_lines()

    def run(*arguments):
        sys.argv = ["imagenet.py", "--small", "--out", out, *arguments]
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            imagenet.main()
        return printed.getvalue()

    first = run()
    if strategy.is_chief:
        write_records(imagenet, f"{out}/images", f"{out}/records")
    strategy.barrier()
    on_records = f"{out}/records", "--out", f"{out}/other"
    run(*on_records, "--epochs", "1")
    second = run(*on_records)
    if strategy.is_chief:
        assert first.count("images_per_s") == first.count("val_accuracy") == 2
        assert "Epoch 2/2" in second
        assert "Epoch 1/2" not in second
        assert not [line for line in lines if "Despite" in line]

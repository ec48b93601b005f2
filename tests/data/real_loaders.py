"""`make test-system NAME=loaders`: the checks of test_batch_quality.py on real loaders.

Each reads local files that are sorted by class. The file's name keeps it out of the other runs.
"""

import os
import pathlib
import tempfile

import numpy as np
import pytest
import tensorflow as tf

from tests.data.batch_checks import assert_as_good, BATCH, class_of, PLAIN_PASSES, SAMPLES
from tests.data.shards import shards_by_epoch, tiny_model, with_targets
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference

SORTED = np.argsort(class_of(range(SAMPLES)), kind="stable")
pytestmark = pytest.mark.system
on_layouts = on_ranks(Layout(2, 1, "tensorflow"), Layout(3, 1, "tensorflow"))


def csv_files():
    names = [f"part{number}.csv" for number in range(4)]
    for name, part in zip(names, np.split(SORTED, [20, 150, 200]), strict=True):
        np.savetxt(name, part, "%d", header="id", comments="")
    return names


def hugging_face():
    import datasets

    table = datasets.Dataset.from_csv(csv_files(), cache_dir="hub")
    batches = table.to_tf_dataset(BATCH, columns="id", shuffle=True)
    return batches.map(lambda batch: with_targets(tf.nest.flatten(batch)[0]))


def tensorflow_datasets():
    import tensorflow_datasets as tfds

    class Ids(tfds.core.GeneratorBasedBuilder):
        VERSION = tfds.core.Version("1.0.0")

        def _info(self):
            features = tfds.features.FeaturesDict({"id": np.int64})
            return tfds.core.DatasetInfo(builder=self, features=features, disable_shuffling=True)

        def _split_generators(self, manager):
            return {"train": self._generate_examples()}

        def _generate_examples(self):
            return ((key, {"id": sample}) for key, sample in enumerate(SORTED))

    builder = Ids(data_dir="tfds")
    config = tfds.download.DownloadConfig(try_download_gcs=False, num_shards=6)
    builder.download_and_prepare(download_config=config)
    samples = builder.as_dataset("train").shuffle(SAMPLES)
    return samples.map(lambda sample: with_targets(sample["id"])).batch(BATCH)


def grain():
    import grain

    np.save("ids.npy", SORTED)
    samples = grain.MapDataset.source(np.load("ids.npy", "r")).shuffle(seed=1)
    return samples.map(lambda n: (np.float32([n]), np.float32([0]))).batch(BATCH)


def make_csv_dataset():
    batches = tf.data.experimental.make_csv_dataset(csv_files(), BATCH, num_epochs=1)
    return batches.map(lambda batch: with_targets(batch["id"]))


LOADERS = (hugging_face, tensorflow_datasets, grain, make_csv_dataset)


def create(loader):
    os.chdir(tempfile.mkdtemp())  # each rank has a disk of its own
    os.environ |= {"HF_HUB_OFFLINE": "1", "HF_HOME": str(pathlib.Path("home").absolute())}
    return loader()


def passes_of_plain_keras():
    return [
        [[np.asarray(x)[:, 0].astype(int).tolist() for x, _ in data] for _ in range(PLAIN_PASSES)]
        for data in map(create, LOADERS)
    ]


def check_loaders(shard_input):
    import tfdist

    strategy = tfdist.distribute(shard_input=shard_input)
    model = tiny_model()
    plain = plain_reference("real loaders", passes_of_plain_keras)
    for loader, passes in zip(LOADERS, plain, strict=True):
        print(loader.__name__, flush=True)
        assert_as_good(shards_by_epoch(model, create(loader)), passes, strategy.size)


@on_layouts
def test_by_default():
    check_loaders(shard_input=False)


@on_layouts
def test_with_shard_input():
    check_loaders(shard_input=True)

"""Input pipelines as users write them, and their files. Imports no tfdist."""

import importlib.util
import pathlib

import keras
import numpy as np
import tensorflow as tf
from PIL import Image

Dataset = tf.data.Dataset
AUTOTUNE = tf.data.AUTOTUNE
IMAGES = 512
FILES = 16
BATCH = 128
SHAPE = (64, 64, 3)
PATHS = [f"images/{index % 2}/{index}.jpg" for index in range(IMAGES)]
LABELS = np.arange(IMAGES) % 2


def write_files() -> None:
    """Writes JPEGs of 800 x 600, the same as TFRecords, and text, into the current folder."""
    generator = np.random.default_rng(0)
    for path in map(pathlib.Path, PATHS):
        path.parent.mkdir(parents=True, exist_ok=True)
        noise = Image.fromarray(generator.integers(0, 255, (200, 200, 3), np.uint8))
        noise.resize((800, 600)).save(path, quality=90)
    for part in range(FILES):
        with tf.io.TFRecordWriter(f"{part}.tfrecord") as writer:
            for path, label in zip(PATHS[part::FILES], LABELS[part::FILES], strict=True):
                example = tf.train.Example()
                fields = example.features.feature
                fields["jpeg"].bytes_list.value.append(pathlib.Path(path).read_bytes())
                fields["label"].int64_list.value.append(label)
                writer.write(example.SerializeToString())
        lengths = generator.integers(5, 400, 400)
        lines = [" ".join(f"Word{n}," for n in generator.integers(0, 9999, k)) for k in lengths]
        pathlib.Path(f"{part}.txt").write_text("\n".join(lines))


def decode(jpeg, label):
    return tf.image.resize(tf.io.decode_jpeg(jpeg, 3), SHAPE[:2]), label


def load(path, label):
    return decode(tf.io.read_file(path), label)


def crop_and_flip(jpeg, label):
    crop = tf.image.random_crop(tf.io.decode_jpeg(jpeg, 3), (400, 400, 3))
    return tf.image.random_flip_left_right(tf.image.resize(crop, SHAPE[:2])), label


def open_image(path):
    return np.array(Image.open(path).resize(SHAPE[:2], Image.NEAREST), "float32")


def load_in_python(path, label):
    return tf.ensure_shape(tf.numpy_function(open_image, [path], tf.float32), SHAPE), label


def parse(record):
    features = {
        "jpeg": tf.io.FixedLenFeature([], tf.string),
        "label": tf.io.FixedLenFeature([], tf.int64),
    }
    fields = tf.io.parse_single_example(record, features)
    return fields["jpeg"], fields["label"]


def paths():
    return Dataset.from_tensor_slices((PATHS, LABELS)).shuffle(IMAGES)


def records(pattern="*.tfrecord", cycle_length=4, buffer_size=256):
    files = Dataset.list_files(pattern)
    examples = files.interleave(tf.data.TFRecordDataset, cycle_length, 1, AUTOTUNE)
    return examples.shuffle(buffer_size).map(parse)


def directory_and_flip():
    flip = keras.layers.RandomFlip()
    batches = keras.utils.image_dataset_from_directory(
        "images", batch_size=BATCH, image_size=SHAPE[:2], verbose=False
    )
    return batches.map(lambda images, labels: (flip(images), labels), AUTOTUNE)


class Batches(keras.utils.PyDataset):
    """Batches that Pillow decodes."""

    def __len__(self):
        return IMAGES // BATCH

    def __getitem__(self, index):
        chosen = slice(index * BATCH, (index + 1) * BATCH)
        return np.stack(list(map(open_image, PATHS[chosen]))), LABELS[chosen]


def from_generator():
    batches = Batches()
    signature = tf.TensorSpec([None, *SHAPE]), tf.TensorSpec([None], tf.int64)
    data = Dataset.from_generator(
        lambda: map(batches.__getitem__, range(len(batches))), output_signature=signature
    )
    return data.apply(tf.data.experimental.assert_cardinality(len(batches)))


class Samples:
    """The same for PyTorch, sample by sample."""

    def __len__(self):
        return IMAGES

    def __getitem__(self, index):
        return open_image(PATHS[index]), LABELS[index]


def data_loader():
    import torch

    return torch.utils.data.DataLoader(Samples(), BATCH, shuffle=True)


def text():
    def tokenize(line):
        words = tf.strings.split(tf.strings.regex_replace(tf.strings.lower(line), "[,.]", ""))
        return tf.strings.to_hash_bucket_fast(words, 1000), 0

    lines = Dataset.list_files("*.txt").interleave(tf.data.TextLineDataset, 4)
    kept = lines.map(tokenize, AUTOTUNE).filter(lambda words, _: tf.size(words) > 10)
    return kept.bucket_by_sequence_length(lambda words, _: tf.size(words), [200], [512, 256])


def cached_records():
    files = [f"{part}.tfrecord" for part in range(FILES)]
    return tf.data.TFRecordDataset(files).map(parse).map(decode).cache().batch(BATCH)


def cached_map():
    images = np.random.default_rng(0).integers(0, 256, (20000, 16, 16, 3), np.uint8)
    samples = Dataset.from_tensor_slices((images, np.arange(20000) % 2))
    scaled = samples.map(lambda image, label: (tf.cast(image, tf.float32) / 255, label))
    return scaled.cache().shuffle(1000).batch(2000).prefetch(2)


PIPELINES = {
    "no_augmentation": lambda: paths().map(load, AUTOTUNE).batch(BATCH),
    "records": lambda: records().map(decode, AUTOTUNE).batch(BATCH),
    # As with real data, a rank's share fills the buffer several times.
    "records_small_buffer": lambda: (
        records(cycle_length=2, buffer_size=32).map(decode, AUTOTUNE).batch(BATCH)
    ),
    "imagenet": lambda: records().map(crop_and_flip, AUTOTUNE).batch(BATCH),
    "directory_and_flip": directory_and_flip,
    "numpy_function": lambda: paths().map(load_in_python, AUTOTUNE).batch(BATCH),
    "ignore_errors": lambda: paths().map(load, AUTOTUNE).ignore_errors().batch(BATCH),
    "py_dataset": Batches,
    "generator": from_generator,
    "text": text,
    "cached_records": cached_records,
    "cached_map": cached_map,
}
if importlib.util.find_spec("torch"):
    PIPELINES["data_loader"] = data_loader


def trivial_model(pipeline: str) -> keras.Model:
    layers = keras.layers
    if pipeline == "text":
        first = [keras.Input((None,)), layers.Reshape((-1, 1)), layers.GlobalAveragePooling1D()]
    else:
        first = [keras.Input((None, None, 3)), layers.GlobalAveragePooling2D()]
    model = keras.Sequential([*first, layers.Dense(2, "softmax")])
    model.compile("adam", "sparse_categorical_crossentropy")
    return model

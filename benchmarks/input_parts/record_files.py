"""Files with the layout of ImageNet. Each set is hard links to one file, in the page cache."""

import os

import numpy as np
import tensorflow as tf

TRAINING_IMAGES = 1024 * 1251
JPEG_BYTES = 110_000
JPEGS = 1000


def write_files(generator: np.random.Generator) -> None:
    """Writes into the current folder; latency.c delays what is in `slow`."""
    noise = generator.integers(0, 256, (150, 200, 3), np.uint8)
    pixels = tf.cast(tf.image.resize(noise, (375, 500)), tf.uint8)
    encodings = (tf.io.encode_jpeg(pixels, quality=quality).numpy() for quality in range(50, 100))
    jpeg = min(encodings, key=lambda encoded: abs(len(encoded) - JPEG_BYTES))
    os.mkdir("slow")
    _write_records("train", 1024, 1251, jpeg)
    _write_records("validation", 128, 391, jpeg)
    _write_records("slow/large", 32, 500, jpeg)
    _write_records("slow/small", 32, 500, bytes(1000))
    for label in range(JPEGS):
        tf.io.write_file(_jpeg_name(label), jpeg)


def jpeg_names() -> tuple[np.ndarray, np.ndarray]:
    """Returns as many paths and labels as ImageNet has images; the paths repeat."""
    labels = np.arange(TRAINING_IMAGES) % JPEGS
    return np.array([_jpeg_name(label) for label in range(JPEGS)], object)[labels], labels


def _jpeg_name(label: int) -> str:
    return os.path.abspath(f"images/n{label:08}/n{label:08}_1.JPEG")


def _write_records(name: str, num_files: int, count: int, content: bytes) -> None:
    example = tf.train.Example()
    example.features.feature["image/encoded"].bytes_list.value.append(content)
    example.features.feature["image/class/label"].int64_list.value.append(1)
    with tf.io.TFRecordWriter(f"{name}-00000") as writer:
        for _ in range(count):
            writer.write(example.SerializeToString())
    for number in range(1, num_files):
        os.link(f"{name}-00000", f"{name}-{number:05}")

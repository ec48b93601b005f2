"""Trains ResNet-50 on ImageNet with LARS, at a large batch size.

    tfdist run -np 8 examples/imagenet.py /data/imagenet --batch-size 1024
    horovodrun -np 32 -H a:8,b:8,c:8,d:8 python examples/imagenet.py /data/imagenet
    tfdist run -np 2 examples/imagenet.py --small     # a small model and generated JPEGs, for CPUs

The folder holds train/CLASS/*.JPEG and val/CLASS/*.JPEG, or the usual TFRecords train-* and
validation-*. Run the same command again to resume.

The recipe is that of You, Gitman and Ginsburg 2017 (arXiv 1708.03888): LARS, 5 epochs of warm-up,
and quadratic decay until epoch 90. The peak rate of 10 at batch size 8,192 is from Google's MLPerf
implementation of it. This script has not been run on ImageNet, so no accuracy is claimed.
"""

import argparse
import os
import time

import keras
import numpy as np
import tensorflow as tf

import tfdist

AUTOTUNE = tf.data.AUTOTUNE


def main() -> None:
    options = read_options()
    strategy = tfdist.distribute(shard_input=True)
    keras.utils.set_random_seed(0)  # a resumed run then shuffles as the first one did
    if tf.config.get_visible_devices("GPU"):  # CPUs emulate float16, slowly
        keras.mixed_precision.set_global_policy("mixed_float16")
    if options.data is None:
        options.data = f"{options.out}/images"
        with strategy.chief_first():
            generate_images(options.data)

    samples = read_samples(options.data, "train", "train-*", shuffle=True)
    train = training_batches(samples, options.size, options.batch_size)
    samples = read_samples(options.data, "val", "validation-*", shuffle=False)
    validation = validation_batches(samples, options.size, options.batch_size)

    model = build_model(options.size, is_small=options.small)
    model.compile(
        tfdist.optimizers.LARS(10 * options.batch_size / 8192, momentum=0.9, weight_decay=1e-4),
        keras.losses.SparseCategoricalCrossentropy(from_logits=True),
        metrics=["accuracy"],
    )
    warmup_epochs = options.epochs * 5 / 90
    throughput = images_per_second(options.batch_size)  # its times mean nothing after a restart
    model.fit(
        train,
        epochs=options.epochs,
        validation_data=validation,
        shuffle=False,
        callbacks=[
            tfdist.callbacks.CheckpointAndResume(
                f"{options.out}/checkpoints", exclude=[throughput]
            ),
            tfdist.callbacks.LearningRateWarmup(warmup_epochs, start=0.01),
            tfdist.callbacks.PolynomialDecay(options.epochs, power=2, start_epoch=warmup_epochs),
            throughput,
        ],
    )
    model.save(f"{options.out}/model.keras")


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Trains ResNet-50 on ImageNet.")
    parser.add_argument("data", nargs="?", help="folder of JPEGs or TFRecords")
    parser.add_argument("--batch-size", type=int, default=8192, help="of all GPUs together")
    parser.add_argument("--epochs", type=int, default=90)
    parser.add_argument("--out", default="results/imagenet", help="for checkpoints and the model")
    parser.add_argument("--size", type=int, default=224, help="side of a crop")
    parser.add_argument("--small", action="store_true", help="a quick run; `data` is optional")
    if parser.parse_args().small:
        parser.set_defaults(batch_size=32, epochs=2, size=64, out="results/imagenet-small")
    elif parser.parse_args().data is None:
        parser.error("name the folder of the data, or pass --small")
    return parser.parse_args()


def read_samples(data: str, folder: str, pattern: str, *, shuffle: bool) -> tf.data.Dataset:
    """Returns pairs of an encoded JPEG and its label."""
    if files := sorted(tf.io.gfile.glob(f"{data}/{pattern}")):
        return tfdist.data.records(files, shuffle=shuffle).map(parse_record, AUTOTUNE)

    names = tf.data.Dataset.from_tensor_slices(list_images(data, folder))
    if shuffle:
        names = names.shuffle(len(names))
    return names.map(lambda file, label: (tf.io.read_file(file), label), AUTOTUNE)


def list_images(data: str, folder: str) -> tuple[list[str], list[int]]:
    files = sorted(tf.io.gfile.glob(f"{data}/{folder}/*/*.[jJ][pP]*[gG]"))
    if not files:
        raise FileNotFoundError(f"{data} has neither {folder}/CLASS/*.JPEG nor TFRecords.")
    classes = sorted(filter(tf.io.gfile.isdir, tf.io.gfile.glob(f"{data}/train/*")))
    labels = {os.path.basename(path): label for label, path in enumerate(classes)}
    return files, [labels[file.split("/")[-2]] for file in files]


def parse_record(record):
    features = {
        "image/encoded": tf.io.FixedLenFeature([], tf.string),
        "image/class/label": tf.io.FixedLenFeature([], tf.int64),
    }
    fields = tf.io.parse_single_example(record, features)
    return fields["image/encoded"], fields["image/class/label"] - 1  # they count from 1


def training_batches(samples: tf.data.Dataset, size: int, batch_size: int) -> tf.data.Dataset:
    images = samples.map(lambda jpeg, label: (random_crop_and_flip(jpeg, size), label), AUTOTUNE)
    return images.batch(batch_size, drop_remainder=True).prefetch(2)


def validation_batches(samples: tf.data.Dataset, size: int, batch_size: int) -> tf.data.Dataset:
    images = samples.map(lambda jpeg, label: (center_crop(jpeg, size), label), AUTOTUNE)
    return images.batch(batch_size).prefetch(2)


def random_crop_and_flip(jpeg, size: int):
    image = tf.io.decode_jpeg(jpeg, channels=3)
    start, extent, _ = tf.image.sample_distorted_bounding_box(
        tf.shape(image),
        tf.zeros([1, 0, 4]),
        min_object_covered=0,
        aspect_ratio_range=(3 / 4, 4 / 3),
        area_range=(0.08, 1),
        use_image_if_no_bounding_boxes=True,
    )
    return tf.image.random_flip_left_right(resize(tf.slice(image, start, extent), size))


def center_crop(jpeg, size: int):
    image = tf.io.decode_jpeg(jpeg, channels=3)
    side = tf.reduce_min(tf.shape(image)[:2]) * 7 // 8
    return resize(tf.image.resize_with_crop_or_pad(image, side, side), size)


def resize(image, size: int):
    return tf.ensure_shape(tf.image.resize(image, (size, size)), (size, size, 3))


def build_model(size: int, *, is_small: bool) -> keras.Model:
    layers = keras.layers
    if is_small:
        body = layers.Conv2D(16, 4, strides=4, activation="relu")
    else:
        shape = (size, size, 3)
        body = keras.applications.ResNet50(include_top=False, weights=None, input_shape=shape)
        for layer in body.layers:
            if isinstance(layer, layers.BatchNormalization):
                layer.momentum = 0.9  # Keras's 0.99 lags, since an epoch has few updates
    return keras.Sequential(
        [
            keras.Input((size, size, 3)),
            layers.Rescaling(1 / 127.5, offset=-1),
            body,
            layers.GlobalAveragePooling2D(),
            layers.Dense(1000, dtype="float32"),
        ]
    )


def images_per_second(batch_size: int) -> keras.callbacks.Callback:
    """Adds the training throughput of all ranks together to the logs of each epoch."""
    times_s = []

    def record(step, logs):
        times_s.append(time.perf_counter())

    def report(epoch, logs):
        logs["images_per_s"] = batch_size / np.diff(times_s).mean()
        times_s.clear()

    return keras.callbacks.LambdaCallback(
        on_epoch_begin=record, on_train_batch_end=record, on_epoch_end=report
    )


def generate_images(data: str, count: int = 256) -> None:
    """Writes noise in two colors, at the typical size of ImageNet's photos."""
    generator = np.random.default_rng(0)
    for folder, number in (("train", count), ("val", count // 5)):
        for index in range(number):
            path = f"{data}/{folder}/class{index % 2}/{index}.JPEG"
            if not tf.io.gfile.exists(path):
                pixels = generator.integers(0, 128, (75, 100, 3), np.uint8)
                pixels[..., index % 2] += 127
                tf.io.write_file(path, tf.io.encode_jpeg(pixels.repeat(5, 0).repeat(5, 1)))


if __name__ == "__main__":
    main()

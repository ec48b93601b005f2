"""Writes the report's values for TensorBoard."""

from collections.abc import Mapping

import tensorflow as tf


def write_scalars(
    writer: tf.summary.SummaryWriter, step: int, numbers: Mapping[str, float]
) -> None:
    """Writes TensorBoard scalars without the `tensorboard` package."""
    plugin = tf.compat.v1.SummaryMetadata.PluginData(plugin_name="scalars")
    metadata = tf.compat.v1.SummaryMetadata(plugin_data=plugin)
    with writer.as_default():
        for name, number in numbers.items():
            tf.summary.write(name, tf.constant(number, tf.float32), step, metadata)
    writer.flush()

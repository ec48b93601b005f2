"""Programs on windows of a time series."""

import keras
import tensorflow as tf
from keras import layers, ops

from tests.programs.common import (
    BATCH,
    fit,
    normal,
    SAMPLES,
)


def anomaly_autoencoder():
    model = keras.Sequential(
        [
            keras.Input((8, 1)),
            layers.Conv1D(4, 3, strides=2, padding="same", activation="relu"),
            layers.Dropout(0.2),
            layers.Conv1DTranspose(1, 3, strides=2, padding="same"),
        ]
    )
    windows = normal(SAMPLES, 8, 1)
    result = fit(model, windows, windows, batch_size=BATCH, loss="mse")
    return result | {"prediction": model.predict(windows, batch_size=BATCH, verbose=0)}


class GraphLSTM(layers.Layer):
    """A graph convolution over three roads and an LSTM, with the roads on the first axis."""

    def build(self, shape):
        self.kernel = self.add_weight(shape=(1, 2), name="kernel")
        self.lstm = layers.LSTM(4)
        self.head = layers.Dense(1)

    def call(self, speeds):
        x = tf.transpose(speeds, (2, 0, 1, 3))
        neighbors = tf.math.unsorted_segment_mean(tf.gather(x, [1, 0, 2, 1]), [0, 1, 1, 2], 3)
        x = tf.concat([tf.matmul(x, self.kernel), tf.matmul(neighbors, self.kernel)], axis=-1)
        roads, batch_size, steps, features = ops.shape(x)
        x = self.lstm(tf.reshape(x, (batch_size * roads, steps, features)))
        return tf.transpose(tf.reshape(self.head(x), (roads, batch_size, 1)), (1, 0, 2))


def traffic_forecast():
    speeds = normal(SAMPLES + 4, 3, 1)
    data = keras.utils.timeseries_dataset_from_array(speeds[:-1], speeds[4:], 4, batch_size=BATCH)
    return fit(keras.Sequential([keras.Input((4, 3, 1)), GraphLSTM()]), data, loss="mse")


PROGRAMS = [anomaly_autoencoder, traffic_forecast]

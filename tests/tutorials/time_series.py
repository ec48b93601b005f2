"""Windows of a series, forecast by a recurrent network (tensorflow.org, "Time series
forecasting").
"""

import keras
import numpy as np


def train(strategy):
    series = np.sin(np.arange(70) / 5).astype("float32")[:, None]
    windows = keras.utils.timeseries_dataset_from_array(
        series[:-6], series[6:], sequence_length=6, batch_size=16, shuffle=True, seed=4
    )
    with strategy.scope():
        model = keras.Sequential(
            [
                keras.Input((6, 1)),
                keras.layers.GRU(
                    5,
                    kernel_initializer=keras.initializers.GlorotUniform(1),
                    recurrent_initializer=keras.initializers.Orthogonal(seed=2),
                ),
                keras.layers.Dense(1, kernel_initializer=keras.initializers.GlorotUniform(3)),
            ]
        )
        model.compile(
            keras.optimizers.Adam(0.02),
            keras.losses.MeanSquaredError(),
            metrics=[keras.metrics.MeanAbsoluteError()],
        )
    stop = keras.callbacks.EarlyStopping(monitor="loss", patience=2, mode="min")
    history = model.fit(windows, epochs=4, callbacks=[stop], verbose=0).history
    return [history["loss"], history["mean_absolute_error"], model.get_weights()]

"""What of Keras is wrapped, so that it serves our strategy; under any other it does as before."""

import functools

from tfdist._keras.layers.batch_shapes import patch_batch_shapes
from tfdist._keras.layers.statistics import patch_layer_statistics
from tfdist._keras.losses.mended import mend_losses
from tfdist._keras.losses.replicas import as_one_process
from tfdist._keras.optimizers.accumulation import mend_optimizers
from tfdist._keras.optimizers.adoption import mend_nadam
from tfdist._keras.running.calls import watch_calls
from tfdist._keras.running.predictions import mend_predictions
from tfdist._keras.saving import download_whole, save_atomically
from tfdist._keras.state.random_states import mend_seeds
from tfdist._keras.version import keras, KERAS_3


@functools.cache
def mend_keras() -> None:
    """Does so once; more calls do nothing."""
    watch_calls()
    save_atomically()
    download_whole()
    mend_losses()
    mend_predictions()
    patch_batch_shapes()
    patch_layer_statistics()
    # What a layer draws while it is built, as a constant that nobody would broadcast, must be the same on all ranks.
    keras.layers.Layer._maybe_build = as_one_process()(keras.layers.Layer._maybe_build)
    if KERAS_3:
        mend_seeds()
        mend_optimizers()
    else:
        mend_nadam()

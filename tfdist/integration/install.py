"""What of Keras is wrapped, so that it serves our strategy; under any other it does as before."""

import functools

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist.integration.fit.model_methods import patch_model_methods
from tfdist.integration.fit.predictions import patch_predictions
from tfdist.integration.layers.batch_shapes import patch_batch_shapes
from tfdist.integration.layers.statistics import patch_layer_statistics
from tfdist.integration.losses.losses import patch_losses
from tfdist.integration.optimizers.adoption import patch_nadam
from tfdist.integration.optimizers.keras_3 import patch_keras_3_optimizers
from tfdist.integration.random_seeds import patch_seeds
from tfdist.integration.saving import download_whole, save_atomically
from tfdist.step.replicas import as_one_process


@functools.cache
def patch_keras() -> None:
    """Does so once; more calls do nothing."""
    patch_model_methods()
    save_atomically()
    download_whole()
    patch_losses()
    patch_predictions()
    patch_batch_shapes()
    patch_layer_statistics()
    # What a layer draws while it is built, as a constant that nobody would broadcast, must be the same on all ranks.
    keras.layers.Layer._maybe_build = as_one_process()(keras.layers.Layer._maybe_build)
    if KERAS_3:
        patch_seeds()
        patch_keras_3_optimizers()
    else:
        patch_nadam()

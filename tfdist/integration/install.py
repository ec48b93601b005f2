"""Installs the patches of Keras that our strategies need.

Under any other strategy, the patches change nothing.
"""

from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.older_keras import patch_older_keras
from tfdist._compat.registration import after_import
from tfdist.integration.archives import patch_archives
from tfdist.integration.custom_gradients import patch_gradient_registry
from tfdist.integration.fit.jit_compile import patch_jit_compile
from tfdist.integration.fit.make_functions import patch_step_functions
from tfdist.integration.fit.model_methods import patch_model_methods
from tfdist.integration.fit.predictions import patch_predictions
from tfdist.integration.keras_hub import patch_keras_hub
from tfdist.integration.layers.batch_normalization import patch_batch_normalization
from tfdist.integration.layers.batch_shapes import patch_batch_shapes
from tfdist.integration.layers.batched_gather import patch_batched_gather
from tfdist.integration.layers.per_sample_functions import patch_per_sample_functions
from tfdist.integration.layers.rematerialization import patch_rematerialization
from tfdist.integration.losses.gradients import patch_gradients
from tfdist.integration.losses.losses import patch_losses
from tfdist.integration.losses.metrics import patch_metrics
from tfdist.integration.losses.scaling import (
    patch_average_loss,
    patch_loss_reductions,
)
from tfdist.integration.optimizers.adoption import patch_nadam
from tfdist.integration.optimizers.apply import patch_apply
from tfdist.integration.optimizers.deferred_update import patch_update_order
from tfdist.integration.optimizers.pending_gradients import patch_pending_gradients
from tfdist.integration.optimizers.reduction import patch_keras_3_optimizers
from tfdist.integration.random_seeds import patch_layer_build, patch_seeds
from tfdist.integration.saving import patch_downloads, patch_model_saving


def patch_keras() -> None:
    """Installs the patches that are not installed yet."""
    patch_older_keras()
    patch_model_methods()
    patch_model_saving()
    patch_downloads()
    patch_predictions()

    patch_losses()
    patch_loss_reductions()
    patch_gradients()
    patch_gradient_registry()
    patch_average_loss()
    patch_metrics()

    patch_batch_shapes()
    patch_batched_gather()
    patch_per_sample_functions()
    patch_batch_normalization()
    patch_layer_build()
    patch_rematerialization()

    patch_apply()
    patch_pending_gradients()

    if KERAS_3:
        patch_seeds()
        patch_keras_3_optimizers()
        patch_update_order()
        patch_jit_compile()
        patch_step_functions()
        patch_archives()
    else:
        patch_nadam()

    after_import("keras_hub", lambda _: patch_keras_hub())

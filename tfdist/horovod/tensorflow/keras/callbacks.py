"""The callbacks of `horovod.tensorflow.keras`, which are those of `horovod.keras`."""

from tfdist.horovod.keras.callbacks import *  # noqa: F403
from tfdist.horovod.refusals import missing_attribute as __getattr__  # noqa: F401

"""Replaces `horovod.tensorflow.keras`, which has the names of `horovod.keras`."""

from tfdist.horovod.keras import *  # noqa: F403
from tfdist.horovod.keras import __getattr__ as __getattr__

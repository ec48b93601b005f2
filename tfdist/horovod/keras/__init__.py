"""Replaces `horovod.keras`."""

import importlib
from types import ModuleType

from tfdist.horovod.basics import *  # noqa: F403
from tfdist.horovod.collectives import broadcast_variables as broadcast_variables
from tfdist.horovod.collectives import join as join
from tfdist.horovod.keras.functions import *  # noqa: F403
from tfdist.horovod.objects import *  # noqa: F403
from tfdist.horovod.options import *  # noqa: F403
from tfdist.horovod.refusals import global_process_set as global_process_set
from tfdist.horovod.refusals import missing_attribute
from tfdist.horovod.runner import run as run


def __getattr__(name: str) -> ModuleType:
    if name != "callbacks":
        missing_attribute(name)
    # They subclass Keras, and the script has yet to show which of its two packages it uses.
    return importlib.import_module("tfdist.horovod.keras.callbacks")

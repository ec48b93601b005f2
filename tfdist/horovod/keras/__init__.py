"""Replaces `horovod.keras`."""

import importlib as _importlib

from tfdist.horovod.basics import *  # noqa: F403
from tfdist.horovod.collectives import broadcast_variables as broadcast_variables
from tfdist.horovod.collectives import join as join
from tfdist.horovod.keras_api import *  # noqa: F403
from tfdist.horovod.objects import *  # noqa: F403
from tfdist.horovod.options import *  # noqa: F403
from tfdist.horovod.process_set import global_process_set as global_process_set
from tfdist.horovod.refusals import missing_attribute as _missing_attribute
from tfdist.horovod.runner import run as run


def __getattr__(name: str) -> object:
    if name != "callbacks":
        return _missing_attribute(name)
    # They subclass Keras, and the script has yet to show which of its two packages it uses.
    return _importlib.import_module("tfdist.horovod.keras.callbacks")

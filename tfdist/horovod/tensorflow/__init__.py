"""Replaces `horovod.tensorflow`."""

import importlib as _importlib

from tfdist.horovod.basics import *  # noqa: F403
from tfdist.horovod.collectives import *  # noqa: F403
from tfdist.horovod.objects import *  # noqa: F403
from tfdist.horovod.options import *  # noqa: F403
from tfdist.horovod.process_set import global_process_set as global_process_set
from tfdist.horovod.refusals import missing_attribute as _missing_attribute
from tfdist.horovod.runner import run as run
from tfdist.horovod.tape import DistributedGradientTape as DistributedGradientTape
from tfdist.horovod.tensorflow import compression as compression
from tfdist.horovod.tensorflow import functions as functions
from tfdist.horovod.tensorflow import mpi_ops as mpi_ops
from tfdist.horovod.tensorflow_api import _allreduce as _allreduce
from tfdist.horovod.tensorflow_api import _grouped_allreduce as _grouped_allreduce
from tfdist.horovod.tensorflow_api import DistributedOptimizer as DistributedOptimizer


def __getattr__(name: str) -> object:
    if name not in ("sync_batch_norm", "SyncBatchNormalization"):
        return _missing_attribute(name)
    # It subclasses Keras, and the script has yet to show which of its two packages it uses.
    module = _importlib.import_module(f"{__name__}.sync_batch_norm")
    return module if name == "sync_batch_norm" else module.SyncBatchNormalization

"""Replaces `horovod.tensorflow.mpi_ops`."""

from tfdist.horovod.basics import *  # noqa: F403
from tfdist.horovod.collectives import allgather as allgather
from tfdist.horovod.collectives import broadcast as broadcast
from tfdist.horovod.collectives import broadcast_ as broadcast_
from tfdist.horovod.collectives import join as join
from tfdist.horovod.options import *  # noqa: F403
from tfdist.horovod.process_set import global_process_set as global_process_set
from tfdist.horovod.refusals import missing_attribute as __getattr__  # noqa: F401
from tfdist.horovod.tensorflow_api import _allreduce as _allreduce
from tfdist.horovod.tensorflow_api import _grouped_allreduce as _grouped_allreduce

"""Replaces `horovod.tensorflow.functions`."""

from tfdist.horovod.basics import rank as rank
from tfdist.horovod.basics import size as size
from tfdist.horovod.collectives import allgather as allgather
from tfdist.horovod.collectives import broadcast as broadcast
from tfdist.horovod.collectives import broadcast_ as broadcast_
from tfdist.horovod.collectives import broadcast_variables as broadcast_variables
from tfdist.horovod.objects import *  # noqa: F403
from tfdist.horovod.process_set import global_process_set as global_process_set
from tfdist.horovod.refusals import missing_attribute as __getattr__  # noqa: F401

"""Replaces `horovod.tensorflow.sync_batch_norm`."""

from tfdist.horovod.basics import rank as rank
from tfdist.horovod.basics import size as size
from tfdist.horovod.batch_norm import SyncBatchNormalization as SyncBatchNormalization
from tfdist.horovod.options import Sum as Sum

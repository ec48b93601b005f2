"""Input pipelines for distributed training.

By default every rank iterates the same global batches, decodes only its own shard of each, and
compares a fingerprint of what it has read with the other ranks. Start with `batches`, which defines
the shards, and `sharding_plan`, which decides what can run after sharding. `datasets` applies that
plan to `tf.data`, and `partial_reads` handles Python data.
"""

from tfdist.data.transformations import augment as augment
from tfdist.data.transformations import cache as cache
from tfdist.data.transformations import rampable as rampable

"""Input pipelines for distributed training.

Start with `route`, which decides how an input reaches the replicas, and `routing`, which builds the
distributed dataset for that route. `batches` defines the shards, and `table` says how each
transformation of tf.data can be sharded or split.

```
datasets     every rank iterates the same global batches, and decodes only its own shard of each
read_once    rank 0 runs Python input, and sends the shards
split        each rank reads only its share, under `shard_input`
python       sources that load by index, and equal orders for PyTorch's loaders on all ranks
elastic      input for a job whose ranks may change
tfrecords    `records`, a source of which a rank can read any part
```

`analysis`, `randomness`, `caches` and `checks` are used by several of these routes.
"""

from tfdist.data.tfrecords.dataset import records as records
from tfdist.data.transformations import augment as augment
from tfdist.data.transformations import cache as cache
from tfdist.data.transformations import per_shard as per_shard
from tfdist.data.transformations import rampable as rampable

"""Horovod's API on tfdist's process group: write `tfdist.` before a script's import of Horovod.

Such a script describes one rank, so there is no strategy here, and Keras runs as in one process.
`tensorflow/` and `keras/` only export names, as Horovod's packages do. A gradient goes through:

```
optimizer, tape   take the gradients of this rank
gradients         scales them, and all-reduces them in buckets
ordering          checks first that all ranks are about to do the same
job               holds the connections and the process group
compilation       lets XLA compile the step around that all-reduce
```
"""

from tfdist.horovod.runner import run as run

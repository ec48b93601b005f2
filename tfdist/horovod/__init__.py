"""Horovod's API, implemented on tfdist's process group.

To use it, put `tfdist.` before a script's import: `import tfdist.horovod.keras as hvd`.

A Horovod script describes what one rank does, so there is no strategy here, and Keras runs as in
one process. `tensorflow/` and `keras/` only export names, as Horovod's packages do. A gradient goes
through:

```
optimizer, tape   take the gradients of this rank
gradients         scales them, and all-reduces them in buckets
ordering          checks first that all ranks are about to do the same
job               holds the connections and the process group
compilation       lets XLA compile the step around that all-reduce
```
"""

import sys

from tfdist.horovod.refusals import missing_attribute, RefusingFinder
from tfdist.horovod.runner import run as run

__version__ = "0.28.1"  # of the API, which scripts compare
__getattr__ = missing_attribute
sys.meta_path.append(RefusingFinder)

"""State outside the model: what a training step uses, although Keras does not list it.

Examples are a weight that a loss anneals, a teacher in a global, and a submodel's optimizer.

```
captures.py    which variables the traced step uses
paths.py       how to reach each from the model, so that another process finds it again
derive.py      both together: what checkpoints, rollback and elastic recovery add to their list
saving.py      its arrays and metadata in a checkpoint
```
"""

"""Reading and copying the layers of a Keras model.

Start with `graph`, which lists a model's layer calls. `group` runs a range of calls as one stage,
and `training` computes the loss and metrics after the last. `cloning` recreates layers from their
configs, and `copying` transfers what the configs omit. `subclassed` converts a subclassed model to
a Functional one.
"""

"""One interface to the internals of models and layers, for Keras 2 and Keras 3.

`graph` reads the nodes of a Functional model, and `layers` what a layer holds. `calling` calls
layers with other weights. `losses`, `metrics` and `resuming` serve the step and `fit`.
"""

"""Hooks into `fit`, `evaluate` and `predict`.

Start with `model_methods`, which wraps these methods and records the running call. `epochs_keras_3`
and `epochs_keras_2` replace Keras's epoch iterator so that training can resume, and `loop` exposes
it to callbacks. `file_callbacks` gives each output file one writer.
"""

"""Hooks into `fit`, `evaluate` and `predict`.

Start with `lifecycle`, which shows what happens in which order in a `fit`. `model_methods` wraps
the methods, and records the running call. `epochs_keras_3` and `epochs_keras_2` replace Keras's
epoch iterator so that training can resume, and `loop` exposes it to callbacks. `file_writers` lists
the callbacks that write files, and `file_callbacks` gives each file one writer.
"""

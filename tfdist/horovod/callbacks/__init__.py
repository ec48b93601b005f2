"""The callbacks of `horovod.keras`.

Like Horovod's, they define `on_batch_begin` and `on_batch_end`, which scripts call and override.
Keras's `on_train_batch_*` methods call these.
"""

"""Makes code outside of distributed steps behave as it does without a strategy.

`tfdist.distribute` leaves the script in TensorFlow's cross-replica context, where tapes, optimizers
and loaded functions do not work. Here they use each variable's primary copy, that of the process's
first device, and what they write is then mirrored to its other devices. Nothing here communicates
with other ranks. Start reading at `primary.py`.
"""

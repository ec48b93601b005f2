"""Makes code outside of distributed steps behave as it does without a strategy.

`tfdist.distribute` leaves the script in TensorFlow's cross-replica context, where tapes, optimizers
and loaded functions do not work. This package makes them use each variable's primary copy, which is
the copy on the process's first device. What they write is then mirrored (copied) to the process's
other devices. Nothing here communicates with other ranks. Start reading at `primary.py`.
"""

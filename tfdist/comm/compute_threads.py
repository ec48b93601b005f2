"""How many operations TensorFlow runs at a time, which decides what can overlap on CPUs."""

import os

import tensorflow as tf


def usable_cores() -> int:
    """Returns the number of cores that this process may run on."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def has_one_inter_op_thread() -> bool:
    """Returns whether operations run one after another, as for a rank that is bound to one core."""
    configured = tf.config.threading.get_inter_op_parallelism_threads()
    if configured:
        return bool(configured <= 1)  # a negative number stands for the calling thread
    from_environment = os.environ.get("TF_NUM_INTEROP_THREADS", "")
    if from_environment.isdecimal() and int(from_environment):
        return int(from_environment) == 1
    return usable_cores() == 1

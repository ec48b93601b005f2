"""Decides whether an elastic job uses Horovod.

Horovod's NCCL can restart after a failure, while TensorFlow's NCCL cannot.
"""

import importlib
import logging
import os

import tensorflow as tf

from tfdist.cluster.launch import COLLECTIVES, DROP_SLOW
from tfdist.comm.backends.communicator import BACKEND_QUESTION
from tfdist.comm.backends.membership import Membership
from tfdist.comm.coordinator import Coordinator

_log = logging.getLogger(__name__)


def can_use_horovod(devices: list[str] | None, algorithm: str) -> bool:
    """Returns whether this process can use Horovod in an elastic job.

    Devices that the user names, and logical GPUs, rule it out: they may share a card, which NCCL
    refuses. So does any `algorithm` other than "auto".
    """
    if devices is not None or algorithm != "auto" or os.environ.get(COLLECTIVES) == "host":
        return False
    # Horovod does not notice a rank that stalls within a step, so it would not be dropped.
    if os.environ.get(DROP_SLOW):
        return False
    gpus = tf.config.get_visible_devices("GPU")
    if not gpus or any(
        len(tf.config.get_logical_device_configuration(gpu) or ()) > 1 for gpu in gpus
    ):
        return False
    try:
        hvd = importlib.import_module("horovod.tensorflow")
        # Only its Gloo controller can start again.
        return bool(hvd.nccl_built() and hvd.gloo_built())
    except Exception as error:  # a build for another TensorFlow fails in many ways
        _log.info("Horovod failed to load: %r", error)
        return False


def publish_backend(name: str, members: Membership, coordinator: Coordinator) -> None:
    """Makes each barrier answer joining workers that ask for the job's backend."""
    requests = members.mesh.join_requests
    has_join_request = coordinator.has_join_request

    def answer() -> bool:
        requests.answer({BACKEND_QUESTION: name})
        return has_join_request()

    coordinator.has_join_request = answer

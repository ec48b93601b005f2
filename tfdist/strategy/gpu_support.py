"""Refuses a GPU on which this build of TensorFlow would abort the process."""

import tensorflow as tf
from tensorflow.python.eager import context

from tfdist.cluster.capability import (
    Conflict,
    find_conflict,
    is_affected,
    read_build_cuda,
    read_host_capabilities,
    Version,
)
from tfdist.cluster.devices import may_find_gpus
from tfdist.errors import LaunchError


def build_cuda() -> str:
    """Returns the CUDA version that TensorFlow was built with; "" if there is none."""
    if not tf.test.is_built_with_cuda():
        return ""
    return read_build_cuda(tf.sysconfig.get_build_info(), tf.sysconfig.get_include())


def visible_capabilities() -> list[Version]:
    """Returns the compute capabilities of the GPUs that TensorFlow will use."""
    gpus = tf.config.get_visible_devices("GPU")
    details = map(tf.config.experimental.get_device_details, gpus)
    return [facts["compute_capability"] for facts in details if "compute_capability" in facts]


def check_visible_gpus() -> None:
    """Raises a `LaunchError` if TensorFlow would abort on one of the GPUs that it will use."""
    if is_affected(tf.__version__):
        _refuse(find_conflict(tf.__version__, build_cuda(), visible_capabilities()))


def check_gpus_before_pinning() -> None:
    """Raises a `LaunchError` if TensorFlow would abort on whichever GPU the script chooses."""
    if not is_affected(tf.__version__) or not may_find_gpus():
        return
    # Asking TensorFlow first would fix CUDA_VISIBLE_DEVICES.
    has_looked = context.context()._physical_devices is not None
    capabilities = visible_capabilities() if has_looked else read_host_capabilities()
    cuda = build_cuda()
    conflicts = [find_conflict(tf.__version__, cuda, [capability]) for capability in capabilities]
    if conflicts and all(conflicts):
        _refuse(conflicts[0])


def _refuse(conflict: Conflict | None) -> None:
    if conflict is not None:
        raise LaunchError(f"{conflict.problem} Run: {conflict.remedy}.", **conflict._asdict())

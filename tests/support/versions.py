"""Version checks for tests; references can use them too, since they do not import tfdist."""

import keras
import pytest


def keras_3_before(version):
    """Returns whether Keras 3 is installed, and older than a minor version such as "3.10"."""
    major, minor = map(int, keras.__version__.split(".")[:2])
    return major == 3 and minor < int(version.removeprefix("3."))


def has_working_muon():
    """Returns whether Keras has a Muon that runs on TensorFlow.

    That of 3.10 to 3.12 reads `path` from a `tf.Variable`, which has none.
    """
    return hasattr(keras.optimizers, "Muon") and not keras_3_before("3.13")


def needs_keras(version, feature):
    """Returns a marker that skips a test on releases of Keras 3 that lack what it uses."""
    return pytest.mark.skipif(
        keras_3_before(version), reason=f"Keras has {feature} since {version}"
    )

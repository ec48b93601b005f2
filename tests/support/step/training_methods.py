"""The EMA overwrite frequency to test with the installed Keras."""

from tests.support.versions import keras_3_before

EMA_FREQUENCY = None if keras_3_before("3.16") else 3  # there it is refused

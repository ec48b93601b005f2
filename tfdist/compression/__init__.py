"""Gradient compression: one file for each compressor, and their registry.

Start with `base.py`, the interface of elementwise compressors. `PowerSGD` holds only settings. The
collectives that apply both kinds are in `tfdist.comm.reducers`.
"""

from collections.abc import Callable

import tensorflow as tf

from tfdist.compression.base import Compressor as Compressor
from tfdist.compression.cast import CastCompressor
from tfdist.compression.int8 import Int8Compressor
from tfdist.compression.power_sgd import PowerSGD as PowerSGD
from tfdist.errors import InvalidArgumentError

COMPRESSORS: dict[str, Callable[[], Compressor]] = {
    "none": lambda: CastCompressor("none", tf.float32),
    "fp16": lambda: CastCompressor("fp16", tf.float16),
    "bf16": lambda: CastCompressor("bf16", tf.bfloat16),
    "int8": Int8Compressor,
}
"""The elementwise compressors, by the name that `compression=` takes."""


def compression_of(compression: str | PowerSGD | None) -> str | PowerSGD:
    """Validates the `compression` argument, and returns a name in `COMPRESSORS` or a `PowerSGD`.

    None becomes "none", and "powersgd" becomes a `PowerSGD` with the default settings.
    """
    if isinstance(compression, PowerSGD):
        return compression
    compression = compression or "none"
    names = [*COMPRESSORS, "powersgd"]
    if compression not in names:
        raise InvalidArgumentError(
            f"`compression` must be one of {names}, or a PowerSGD.", compression=compression
        )
    return PowerSGD() if compression == "powersgd" else compression


def config_of(compression: str | PowerSGD) -> str | dict[str, object]:
    """Returns the configuration that must be equal on all ranks."""
    if isinstance(compression, str):
        return compression
    return {"class": "PowerSGD", **compression.get_config()}

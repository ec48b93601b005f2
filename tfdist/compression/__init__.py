"""Gradient compression: one file for each compressor, and their registry."""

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


def compression_of(given: str | PowerSGD | None) -> str | PowerSGD:
    """Validates the `compression` argument: a name in `COMPRESSORS`, or a `PowerSGD`."""
    if isinstance(given, PowerSGD):
        return given
    given = given or "none"
    names = [*COMPRESSORS, "powersgd"]
    if given not in names:
        raise InvalidArgumentError(
            f"`compression` must be one of {names}, or a PowerSGD.", compression=given
        )
    return PowerSGD() if given == "powersgd" else given


def config_of(compression: str | PowerSGD) -> str | dict[str, object]:
    """The configuration that must be equal on all ranks."""
    return (
        compression
        if isinstance(compression, str)
        else {"class": "PowerSGD", **compression.get_config()}
    )

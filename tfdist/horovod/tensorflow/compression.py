"""Replaces `horovod.tensorflow.compression`."""

from tfdist.horovod.options import Compression as Compression

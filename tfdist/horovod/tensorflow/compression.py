"""Replaces `horovod.tensorflow.compression`."""

from tfdist.horovod.options import Compression as Compression
from tfdist.horovod.options import Compressor as Compressor
from tfdist.horovod.options import FP16Compressor as FP16Compressor
from tfdist.horovod.options import NoneCompressor as NoneCompressor

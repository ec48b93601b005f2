"""A NumPy model of the compressed all-reduce, for references that must round as the codec does.

K-FAC amplifies the codec's rounding, so exact gradients are no reference for it.
"""

import math
from typing import NamedTuple

import ml_dtypes
import numpy as np

_DTYPES = {"fp16": np.float16, "bf16": ml_dtypes.bfloat16}
_ALIGNED_ELEMENTS = 16


class Rounding(NamedTuple):
    """The properties of a job that decide how its gradients are rounded."""

    compression: str
    hosts: int
    elastic: bool
    # The batch before which an elastic job loses its second host.
    failing_batch: int


class RoundedExchange:
    """An all-reduce of one bucket that rounds each host's gradients, and then their sum."""

    def __init__(self, rounding):
        self._rounding = rounding
        self._batch = 0
        self._residuals = [0.0] * rounding.hosts
        self._residual_of_sum = 0.0

    @property
    def hosts(self):
        return len(self._residuals)

    def all_reduce(self, gradients_by_host):
        """Returns the rounded sum of each gradient."""
        # A bucket holds the last layer first.
        buckets = []
        for gradients in gradients_by_host:
            buckets.append(np.concatenate([gradient.ravel() for gradient in gradients[::-1]]))

        if self._rounding.compression == "int8":
            total = self._sum_quantized(buckets)
        else:
            mean = sum(self._cast(bucket / self.hosts) for bucket in buckets)
            total = self._cast(mean) * self.hosts

        self._batch += 1
        if self._rounding.elastic and self._batch == self._rounding.failing_batch:
            del self._residuals[1]

        sums = []
        for gradient in gradients_by_host[0]:
            sums.append(total[-gradient.size :].reshape(gradient.shape))
            total = total[: -gradient.size]
        return sums

    def _cast(self, bucket):
        return bucket.astype(_DTYPES[self._rounding.compression]).astype("float32")

    def _sum_quantized(self, buckets):
        total = self._residual_of_sum
        for host, bucket in enumerate(buckets):
            corrected = bucket + self._residuals[host]
            sent = self._quantize(corrected)
            self._residuals[host] = corrected - sent
            total = total + sent

        rounded = self._quantize(total)
        error = total - rounded
        if self._rounding.elastic:
            # Each host adds the error of the shard that it summed to its own residual.
            for residual, shard in zip(self._residuals, self._shards(total), strict=True):
                residual[shard] += error[shard]
        else:
            self._residual_of_sum = error
        return rounded

    def _quantize(self, bucket):
        rounded = np.zeros_like(bucket)
        for shard in self._shards(bucket):
            scale = np.abs(bucket[shard]).max() / 126
            rounded[shard] = np.round(bucket[shard] / scale) * scale
        return rounded

    def _shards(self, bucket):
        width = math.ceil(len(bucket) / (self.hosts * _ALIGNED_ELEMENTS)) * _ALIGNED_ELEMENTS
        return [slice(start, start + width) for start in range(0, len(bucket), width)]

"""The hierarchical all-reduce: within hosts, then across them, optionally compressed."""

from collections.abc import Generator

import tensorflow as tf

from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.base import BucketReducer, Message, Steps
from tfdist.comm.reducers.packing import Packer, unpack
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies
from tfdist.compression.base import Compressor

_ALIGNED_ELEMENTS = 16


class HierarchicalReducer(BucketReducer):
    """Reduce-scatter inside each host, all-reduce of each shard across hosts, all-gather inside.

    ```
    k ranks a host, H hosts, p = k * H; a bucket of n elements
    inside    reduce-scatter               float32                        n / k elements are left to each rank
    across    without a compressor:        the subgroup's all-reduce
              with one:  encode H rows, one for each host         row h:  n / p elements
                         all-to-all, decode, add in float32       this rank now has the sum of its n / p elements
                         encode, all-gather, decode               all have the same bytes, and so the same sum
    inside    all-gather                   float32
    ```

    With a compressor each element is rounded twice, whatever the number of ranks. With error feedback a rank keeps the residuals
    of its H rows and of its summed shard. `inside` is the ranks of this host; `across` is those with this local rank on each host.
    Given a `device`, buckets and residuals stay there.
    """

    def __init__(self, inside: Subgroup, across: Subgroup, compressor: Compressor | None = None, device: str = "") -> None:
        self._inside, self._across, self._compressor, self._device = inside, across, compressor, device
        self._packer = Packer(inside.size * across.size * _ALIGNED_ELEMENTS, on_device=bool(device))

    def steps(self, values: list[Copies], state: ReducerState | None = None) -> Steps:
        packed = shard = self._packer.pack(values)
        if self._inside.size > 1:
            shard = yield Message(lambda name: self._inside.reduce_scatter(packed, name), packed)
        if self._compressor is None:
            shard = yield Message(lambda name: self._across.all_reduce(shard, name), shard)
        else:
            length = packed.shape[0] // self._inside.size
            shard = yield from self._all_reduce_compressed(self._compressor, shard, length, state or ReducerState())
        if self._inside.size > 1:
            shard = yield Message(lambda name: self._inside.all_gather(shard, name))
        return unpack(shard, [copies[0] for copies in values], on_device=bool(self._device))

    def _all_reduce_compressed(
        self, compressor: Compressor, shard: tf.Tensor, length: int, state: ReducerState
    ) -> Generator[Message, tf.Tensor, tf.Tensor]:
        hosts, ranks = self._across.size, self._across.size * self._inside.size
        row = length // hosts
        rows = tf.reshape(shard, [hosts, row])
        if compressor.divide_first:
            rows = rows / ranks
        wire = self._encode(compressor, rows, state, "rows", [hosts, row])
        received = yield Message(lambda name: self._across.all_to_all(wire, name), wire)
        total = tf.reduce_sum(compressor.decode(received, row), axis=0, keepdims=True)
        flat = tf.reshape(self._encode(compressor, total, state, "total", [1, row]), [-1])
        gathered = yield Message(lambda name: self._across.all_gather(flat, name))
        whole = tf.reshape(compressor.decode(tf.reshape(gathered, [hosts, -1]), row), [length])
        return whole * ranks if compressor.divide_first else whole

    def _encode(self, compressor: Compressor, x: tf.Tensor, state: ReducerState, name: str, shape: list[int]) -> tf.Tensor:
        if not compressor.keeps_error:
            return compressor.encode(x)
        residual = state.variable(name, lambda: tf.zeros(shape), is_residual=True, device=self._device or "CPU:0")
        x = x + residual
        wire = compressor.encode(x)
        error = x - compressor.decode(wire, shape[1])
        residual.assign(tf.where(tf.math.is_finite(error), error, 0.0))  # infinity and NaN were sent as such
        return wire

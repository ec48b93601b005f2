"""Measures the cost of compressing and exchanging gradients on this machine."""

import math
import statistics
import timeit
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.local import LocalBackend
from tfdist.comm.reducers.low_rank import LowRankReducer
from tfdist.comm.reducers.native import NativeReducer
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.compression import COMPRESSORS, PowerSGD
from tfdist.plans.advice import Compression
from tfdist.strategy import HierarchicalStrategy

_SAMPLE, _MATRIX, _ROUNDS = 2**21, (2304, 512), 5
_SIDE, _ELEMENTS, _EXCHANGES = 256, 2**14, 25
_LONGEST_S = 0.1


def measure_compressions(shapes: Sequence[Sequence[int]], ranks_per_host: int) -> dict[str, Compression]:
    """Times each compressor on a test tensor, and scales that to a rank's share of all gradients."""
    elements = sum(map(math.prod, shapes))
    # Each rank compresses its shard of the host's sum; with PowerSGD, whole gradients.
    found = {name: _measure_elementwise(name, elements / ranks_per_host) for name in ("bf16", "int8")}
    settings = PowerSGD()
    matrices = [matrix for matrix in map(settings.matrix_shape, shapes) if matrix]
    if matrices:
        compressed = sum(map(math.prod, matrices))
        sent = elements - compressed + settings.rank * sum(map(sum, matrices))
        each_s = _median_s(_low_rank_step(settings), tf.random.stateless_normal(_MATRIX, [1, 2])) / math.prod(_MATRIX)
        found["powersgd"] = Compression(elements / sent, each_s * compressed, residuals=1, messages=2)
    return found


def _measure_elementwise(name: str, elements: float) -> Compression:
    compressor, sample = COMPRESSORS[name](), tf.random.stateless_normal([1, _SAMPLE], [1, 2])
    ratio = 4 * _SAMPLE / int(tf.size(compressor.encode(sample)))

    @tf.function(autograph=False)
    def round_trip(x: tf.Tensor) -> tf.Tensor:
        """A rank encodes and decodes twice: for the reduce-scatter, and for the all-gather."""
        total = compressor.decode(compressor.encode(x), _SAMPLE)
        return compressor.decode(compressor.encode(total), _SAMPLE)

    each_s = _median_s(round_trip, sample) / _SAMPLE
    return Compression(ratio, each_s * elements, residuals=int(compressor.keeps_error))


def _low_rank_step(settings: PowerSGD) -> Callable[[tf.Tensor], object]:
    """A PowerSGD step for one matrix, in a job of one rank."""
    low_rank, state = LowRankReducer(settings, NativeReducer(LocalBackend(), packed=False)), ReducerState()

    def step(x: tf.Tensor) -> object:
        steps, answer = low_rank.steps([[x]], state), None
        try:
            while True:
                answer = steps.send(answer).send("advice")
        except StopIteration as end:
            return end.value

    return tf.function(step, autograph=False)


def measure_exchange(step_s: float) -> float:
    """Measures how much a small all-reduce lengthens a step of this job; a collective.

    Most of it is not transfer time: sending and receiving wait for a free core. Steps longer than 0.1 s are shortened to that.
    """
    strategy = HierarchicalStrategy(["CPU:0"])
    if strategy.topology.size == 1:
        return 0.0
    matrix = tf.random.stateless_normal([_SIDE, _SIDE], [1, 2])

    def compute(times: tf.Tensor) -> tf.Tensor:
        return tf.while_loop(lambda *_: True, lambda x: [tf.tanh(x @ matrix)], [matrix], maximum_iterations=times)[0]

    def compute_and_reduce(times: tf.Tensor) -> tf.Tensor:
        gradient = tf.reshape(compute(times), [-1])[:_ELEMENTS]
        return tf.distribute.get_replica_context().all_reduce("SUM", gradient)

    alone, together = (
        tf.function(lambda times, each=each: strategy.run(each, (times,)), autograph=False)
        for each in (compute, compute_and_reduce)
    )
    for step in (alone, together):
        step(tf.constant(1))  # traced
    times = tf.constant(max(1, round(50 * min(step_s, _LONGEST_S) / timeit.timeit(partial(alone, tf.constant(50)), number=1))))
    found_s = [[timeit.timeit(partial(step, times), number=1) for step in (together, alone)] for _ in range(_EXCHANGES)]
    with_reduce_s, without_s = map(statistics.median, zip(*found_s, strict=True))
    # A rank that is faster than the others waits for them, which is no cost of the exchange.
    mean_s = strategy.extended.group.all_gather_stacked(np.array(with_reduce_s - without_s)).mean()
    return max(0.0, float(mean_s))


def _median_s(step: Callable[[tf.Tensor], object], values: tf.Tensor) -> float:
    step(values)  # traced
    return statistics.median(timeit.repeat(partial(step, values), number=1, repeat=_ROUNDS))

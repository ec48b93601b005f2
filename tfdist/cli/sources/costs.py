"""Measures the cost of compressing, exchanging and applying gradients on this machine."""

import math
import statistics
import timeit
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.local import LocalBackend
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.base import BucketReducer, Steps
from tfdist.comm.reducers.hierarchical import HierarchicalReducer
from tfdist.comm.reducers.low_rank import LowRankReducer
from tfdist.comm.reducers.native import NativeReducer
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.compression import COMPRESSORS, PowerSGD
from tfdist.optimizers.dgc import DGC
from tfdist.plans.advice import Compression, Job, sample_shapes, Shapes
from tfdist.plans.buckets import plan_gradients
from tfdist.strategy import HierarchicalStrategy

_ELEMENTWISE = ("none", "bf16", "fp16", "int8")
_ROUNDS = 7
_SIDE = 256
_ELEMENTS = 2**14
_EXCHANGES = 25
_LONGEST_S = 0.1


class _Echo(Subgroup):
    """A stand-in for a subgroup, in which every rank instantly sends what this rank sends."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.rank = 0

    def all_reduce(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return tensor

    reduce_scatter = all_to_all = all_reduce  # only a group of one rank scatters

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return tf.concat([tensor] * self.size, 0)


def measure_compressions(
    shapes: Sequence[Sequence[int]], job: Job, control: ControlPlane
) -> dict[str, Compression]:
    """Times each codec's training code on a sample of the gradients, without the network.

    This is a collective: every rank must call it.

    All ranks run it at once, and the codecs take turns: as in training, they share the cores and
    find the caches cold.
    """
    sample = sample_shapes(shapes)
    elements = sum(map(math.prod, shapes))
    if not sample:
        return {}
    probes = trace_probes(sample)
    times_s = _time_probes(probes, elements / sum(map(math.prod, sample)), control)

    compressions = {}
    for name in _ELEMENTWISE:
        compressor = COMPRESSORS[name]()
        ratio = 4 * _ELEMENTS / int(tf.size(compressor.encode(tf.ones([1, _ELEMENTS]))))
        # Each rank packs all gradients, and compresses its shard of the host's sum.
        compute_s = times_s["none"] + max(0.0, times_s[name] - times_s["none"]) / job.ranks_per_host
        compressions[name] = Compression(ratio, compute_s, residuals=int(compressor.keeps_error))
    settings = PowerSGD()
    dgc = DGC()
    if "powersgd" in probes:
        saved = sum(
            math.prod(matrix) - settings.rank * sum(matrix)
            for matrix in map(settings.matrix_shape, shapes)
            if matrix
        )
        compressions["powersgd"] = Compression(
            elements / (elements - saved), times_s["powersgd"], residuals=1, messages=2
        )
    if "dgc" in probes:
        sparse = sum(math.prod(shape) for shape in shapes if _is_sparse(dgc, shape))
        # An all-gather of every rank's values and indices sends as much as an all-reduce of that
        # many values.
        sent = elements - sparse + (1 - dgc.sparsity) * sparse * job.ranks
        compressions["dgc"] = Compression(
            elements / sent, max(0.0, times_s["dgc"] - times_s["momentum"]), residuals=1, messages=2
        )
    return compressions


def measure_update(shapes: Sequence[Sequence[int]], slots: int, control: ControlPlane) -> float:
    """Times an uncompiled update on the CPU: Adam's, or with fewer than two `slots`, SGD's.

    This is a collective: every rank must call it.
    """
    sample = sample_shapes(shapes)
    if not sample:
        return 0.0

    def update(tensors: list[tf.Tensor]) -> None:
        optimizer.apply_gradients(zip(tensors, weights, strict=True))

    with tf.device("CPU:0"):
        if slots >= 2:
            optimizer = keras.optimizers.Adam()
        else:
            optimizer = keras.optimizers.SGD(momentum=0.9 if slots else 0.0)
        gradients = [tf.random.stateless_normal(shape, [1, 2]) for shape in sample]
        weights = [tf.Variable(tf.zeros(shape)) for shape in sample]
        optimizer.build(weights)
        probe = _traced(update, gradients)
    scale = sum(map(math.prod, shapes)) / sum(map(math.prod, sample))
    return _time_probes({"update": probe}, scale, control)["update"]


def _time_probes(
    probes: dict[str, Callable[[], object]], scale: float, control: ControlPlane
) -> dict[str, float]:
    """Returns the median time of each probe on the slowest rank, times `scale`."""
    rounds_s = []
    for _ in range(_ROUNDS):
        for probe in probes.values():
            time_s = timeit.timeit(probe, number=1)
            rounds_s.append(control.all_gather_array(np.array([time_s])).max())
    medians_s = scale * np.median(np.reshape(rounds_s, [_ROUNDS, -1]), axis=0)
    return dict(zip(probes, medians_s.tolist(), strict=True))


def trace_probes(shapes: Shapes) -> dict[str, Callable[[], object]]:
    """Traces a step of each applicable codec, and of the momentum SGD that DGC replaces."""
    sizes = [4 * math.prod(shape) for shape in shapes]
    buckets = plan_gradients(sizes, ["float32"] * len(sizes))
    reducers: dict[str, BucketReducer] = {
        name: HierarchicalReducer(
            _Echo(1), _Echo(2), None if name == "none" else COMPRESSORS[name]()
        )
        for name in _ELEMENTWISE
    }
    if any(map(PowerSGD().matrix_shape, shapes)):
        reducers["powersgd"] = LowRankReducer(
            PowerSGD(), NativeReducer(LocalBackend(), packed=False)
        )

    def reduce(reducer: BucketReducer, state: ReducerState, tensors: list[tf.Tensor]) -> object:
        return [
            _run(reducer.steps([[tensors[index]] for index in bucket], state.within(str(bucket))))
            for bucket in buckets
        ]

    def sparsify(tensors: list[tf.Tensor]) -> None:
        dgc.apply_gradients(zip(tensors, weights, strict=True))

    def momentum(tensors: list[tf.Tensor]) -> None:
        for gradient, weight, velocity in zip(tensors, weights, velocities, strict=True):
            weight.assign_add(velocity.assign(0.9 * velocity - 0.1 * gradient))

    with tf.device("CPU:0"):
        gradients = [tf.random.stateless_normal(shape, [1, 2]) for shape in shapes]
        probes = {
            name: _traced(partial(reduce, reducer, ReducerState()), gradients)
            for name, reducer in reducers.items()
        }
        dgc = DGC(rampup=())
        matrices = [gradient for gradient in gradients if _is_sparse(dgc, gradient.shape)]
        if matrices:
            weights = [tf.Variable(tf.zeros_like(matrix)) for matrix in matrices]
            velocities = [tf.Variable(tf.zeros_like(matrix)) for matrix in matrices]
            dgc.build(weights)
            probes["dgc"] = _traced(sparsify, matrices)
            probes["momentum"] = _traced(momentum, matrices)
    return probes


def _is_sparse(dgc: DGC, shape: Sequence[int]) -> bool:
    return len(shape) > 1 and math.prod(shape) >= dgc.dense_below


def _run(steps: Steps) -> object:
    answer = None
    try:
        while True:
            answer = steps.send(answer).send("advice")
    except StopIteration as end:
        return end.value


def _traced(
    step: Callable[[list[tf.Tensor]], object], gradients: list[tf.Tensor]
) -> Callable[[], object]:
    function = tf.function(lambda tensors: step(tensors), autograph=False).get_concrete_function(
        gradients
    )

    def probe() -> object:
        with tf.device("CPU:0"):
            # `step` owns the variables, which a concrete function does not keep alive.
            return step, function(gradients)

    probe()
    return probe


def measure_exchange(step_s: float) -> float:
    """Measures how much a small all-reduce lengthens a step of this job.

    This is a collective: every rank must call it.

    Most of the added time is not transfer time: sending and receiving wait for a free core. Steps
    longer than 0.1 s are shortened to 0.1 s.
    """
    strategy = HierarchicalStrategy(["CPU:0"])
    matrix = tf.random.stateless_normal([_SIDE, _SIDE], [1, 2])

    def compute(times: tf.Tensor) -> tf.Tensor:
        return tf.while_loop(
            lambda *_: True, lambda x: [tf.tanh(x @ matrix)], [matrix], maximum_iterations=times
        )[0]

    def compute_and_reduce(times: tf.Tensor) -> tf.Tensor:
        gradient = tf.reshape(compute(times), [-1])[:_ELEMENTS]
        return tf.distribute.get_replica_context().all_reduce("SUM", gradient)

    alone = tf.function(lambda times: strategy.run(compute, (times,)), autograph=False)
    together = tf.function(
        lambda times: strategy.run(compute_and_reduce, (times,)), autograph=False
    )
    for step in (alone, together):
        step(tf.constant(1))  # traced

    # Repeat the computation often enough to take as long as a step.
    trial_s = timeit.timeit(partial(alone, tf.constant(50)), number=1)
    times = tf.constant(max(1, round(50 * min(step_s, _LONGEST_S) / trial_s)))
    pairs_s = [
        [timeit.timeit(partial(step, times), number=1) for step in (together, alone)]
        for _ in range(_EXCHANGES)
    ]
    with_reduce_s, without_s = map(statistics.median, zip(*pairs_s, strict=True))
    # A rank that is faster than the others waits for them, which is no cost of the exchange.
    mean_s = strategy.extended.group.all_gather_stacked(np.array(with_reduce_s - without_s)).mean()
    return max(0.0, float(mean_s))

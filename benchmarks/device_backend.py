"""Is the device backend as fast as MultiWorkerMirroredStrategy?

    python benchmarks/device_backend.py

Both run the same custom training loop, since Keras 3's `fit` raises under TensorFlow's strategy, on
2 processes with one CPU device each, and all-reduce by TensorFlow's ring. That strategy runs with
its default packing, and with packs of 1 MiB. The sides alternate. Writes
benchmarks/results/device_backend.json.
"""

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable

import common

ROUNDS = 7
BATCH = 64
MODELS = {"0.07 MB": (4, 64, 50), "6 MB": (24, 256, 6), "34 MB": (8, 1024, 2)}
"""By the size of their gradients: layers, their width, and the steps of a round."""
OURS = "tfdist"
THEIRS = "MultiWorkerMirroredStrategy"
PACKED = "the same with packs of 1 MiB"


def main() -> None:
    jobs = {side: common.start_ranks(2, __file__, side) for side in (OURS, THEIRS)}
    sides = {**jobs, PACKED: jobs[THEIRS]}
    results = {}
    medians = {}
    for model in MODELS:
        turns = [sorted(sides, reverse=bool(turn % 2)) for turn in range(1 + ROUNDS)]
        # The first traces.
        _, *rounds = ({side: step_ms(sides[side], model, side) for side in turn} for turn in turns)
        medians[model] = {
            side: statistics.median(times_ms[side] for times_ms in rounds) for side in sides
        }
        ratios = {
            side: sorted(times_ms[side] / times_ms[OURS] for times_ms in rounds)
            for side in (THEIRS, PACKED)
        }
        results[model] = {"step_ms": rounds, "speedups": ratios}
        for side, speedups in ratios.items():
            speedup = (
                f"{statistics.median(speedups):.2f} x ({speedups[0]:.2f} to {speedups[-1]:.2f})"
            )
            print(
                f"{model}: {medians[model][OURS]:.1f} ms a step, {speedup} the throughput of {side}"
            )
    processes = [*jobs[OURS], *jobs[THEIRS]]
    for process in processes:
        process.stdin.close()
    for process in processes:
        process.wait()
    common.write("device_backend", results)


def step_ms(ranks: list[subprocess.Popen], model: str, side: str) -> float:
    for process in ranks:
        print(f"{model};{side}", file=process.stdin, flush=True)
    return max(
        common.parse_result(next(line for line in process.stdout if "RESULT " in line))
        for process in ranks
    )


def build(strategy: object, depth: int, width: int, pack_bytes: int) -> Callable[[], None]:
    import tensorflow as tf

    ring = tf.distribute.experimental.CommunicationImplementation.RING
    options = tf.distribute.experimental.CommunicationOptions(pack_bytes, implementation=ring)
    with strategy.scope():
        kernels = [
            tf.Variable(tf.random.stateless_normal([width, width], [i, 0], stddev=width**-0.5))
            for i in range(depth)
        ]
        biases = [tf.Variable(tf.zeros([width])) for _ in range(depth)]
    variables = [variable for pair in zip(kernels, biases, strict=True) for variable in pair]

    def apply(strategy: tf.distribute.Strategy, gradients: list[tf.Tensor]) -> None:
        totals = strategy.extended.batch_reduce_to(
            "SUM", list(zip(gradients, variables, strict=True)), options
        )
        for variable, total in zip(variables, totals, strict=True):
            strategy.extended.update(
                variable, lambda copy, total: copy.assign_sub(0.01 * total), (total,)
            )

    def step(x: tf.Tensor) -> None:
        with tf.GradientTape() as tape:
            h = x
            for kernel, bias in zip(kernels, biases, strict=True):
                h = tf.tanh(h @ kernel + bias)
            loss = tf.reduce_sum(tf.reduce_mean(tf.square(h - x), 1)) / BATCH
        tf.distribute.get_replica_context().merge_call(apply, (tape.gradient(loss, variables),))

    x, traced = (
        tf.random.normal([BATCH // 2, width]),
        tf.function(lambda x: strategy.run(step, (x,)), autograph=False),
    )
    return lambda: traced(x)


def rank(job: str) -> None:
    import tensorflow as tf

    if job == OURS:
        import tfdist

        os.environ["TFDIST_COLLECTIVES"] = "device"
        strategy = tfdist.HierarchicalStrategy()
    else:
        strategy = tf.distribute.MultiWorkerMirroredStrategy()
    steps = {}
    for line in sys.stdin:
        model, side = line.strip().split(";")
        depth, width, count = MODELS[model]
        if line not in steps:
            steps[line] = build(strategy, depth, width, 2**20 if side == PACKED else 0)
        steps[line]()  # brings the ranks together
        start_s = time.perf_counter()
        for _ in range(count):
            steps[line]()
        common.print_result(1000 * (time.perf_counter() - start_s) / count)


if __name__ == "__main__":
    rank(sys.argv[1]) if sys.argv[1:] else main()

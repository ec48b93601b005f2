"""What does each way of compressing gradients save on a thin link?

    sudo python benchmarks/gradient_compression.py    # about 10 minutes
    sudo python benchmarks/gradient_compression.py --rounds 1

Two test hosts on this machine (network namespaces) at 100 Mbit/s, two replicas
each, ResNet-50's 161 gradients, 102.2 MB, over MPI. A step is their sum, and with DGC at 99.9 % the
update of the weights too. The sides take turns. Prints medians and bytes that leave a host. Writes
results/compression.json and .png.
"""

import argparse
import statistics

import allreduce
import common

SIDES = ("none", "fp16", "int8", "powersgd", "dgc")
RATE_MBIT = 100
# These steps are short and depend on the CPU, so they vary more than those that wait for the link.
STEPS = {"powersgd": 32, "dgc": 32}


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Times each kind of compression between two test hosts."
    )
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        allreduce.make_and_time(
            make_dgc
            if options.worker == "dgc"
            else lambda tf: allreduce.tfdist_plain(tf, options.worker),
            steps=STEPS.get(options.worker, allreduce.STEPS),
        )
        return
    by_side = allreduce.run_sides(__file__, SIDES, RATE_MBIT, options.rounds)
    medians_s = {side: statistics.median(values["times_s"]) for side, values in by_side.items()}
    for side, values in by_side.items():
        print(
            f"{side:10} {medians_s[side]:7.3f} s (median of {len(values['times_s'])}), "
            f"{medians_s['none'] / medians_s[side]:5.1f} x faster than none, "
            f"{statistics.median(values['sent_bytes']) / 1e6:8.2f} MB a host"
        )
    path = common.write("compression", {"rate_mbit": RATE_MBIT, "sides": by_side})
    title = "A step with ResNet-50's gradients, 2 hosts x 2 replicas"
    common.draw_bars(path, title, "seconds", {f"{RATE_MBIT} Mbit/s": medians_s})


def make_dgc(tf):
    import tfdist

    strategy = tfdist.HierarchicalStrategy()
    shapes = common.resnet50_shapes()
    with strategy.scope():
        gradients = [
            tf.Variable(tf.random.stateless_normal(shape, (1, 2)), trainable=False)
            for shape in shapes
        ]
        weights = [tf.Variable(tf.zeros(shape)) for shape in shapes]
        optimizer = tfdist.optimizers.DGC(0.001, rampup=(), flush_momentum=False)
        optimizer.build(weights)

    def replica():
        optimizer.apply_gradients(
            [(g.read_value(), w) for g, w in zip(gradients, weights, strict=True)]
        )

    return (
        tf.function(lambda: strategy.run(replica)),
        allreduce.replicated_barrier(tf, strategy),
        strategy.rank,
    )


if __name__ == "__main__":
    main()

"""A pipeline of 4 stages over 2 hosts at 1 Gbit/s, beside one process; needs root.

    sudo python benchmarks/pipeline_hosts.py              about 2 minutes

Each host has one core, and one rank with two stages. The same batches go through the plain model in
one process and through the pipeline, in turns. Prints the median time of a step, their ratio, how
far the weights are apart, and what `tfdist plan --pipeline` predicts. Writes
benchmarks/results/pipeline_hosts.json and .png.
"""

import argparse
import itertools
import os
import socket
import statistics
import time

ROUNDS = 7
STEPS = 4
LAYERS = 9
WIDTH = 32
SHAPE = (16, 16, 3)
BATCH = 1024
MICROBATCHES = 64
HOSTS = 2
STAGES = 4


def main() -> None:
    import common
    import hosts

    parser = argparse.ArgumentParser()
    parser.add_argument(
        "--worker", action="store_true", help="for the processes that this script starts"
    )
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    options = parser.parse_args()
    if options.worker:
        common.tell(work(options.rounds))
        return
    found = hosts.run_on_hosts(__file__, 1000, options.rounds)
    one_s, pipeline_s = (statistics.median(found[side]) for side in ("one_s", "pipeline_s"))
    print(f"one process      {1000 * one_s:.0f} ms a step")
    print(
        f"4 stages         {1000 * pipeline_s:.0f} ms, {one_s / pipeline_s:.2f} x faster; weights "
        f"{found['apart']:.1e} apart"
    )
    print(
        f"predicted        {1000 * found['predicted_s']:.0f} ms, "
        f"{found['predicted_s'] / pipeline_s - 1:+.1%}"
    )
    path = common.write("pipeline_hosts", found, "one core a host")
    title = f"4 stages on 2 hosts, 1 Gbit/s: {one_s / pipeline_s:.2f} x one process"
    sides = {
        "one process": 1000 * one_s,
        "4 stages": 1000 * pipeline_s,
        "predicted": 1000 * found["predicted_s"],
    }
    common.draw_bars(path, title, "ms a step", {f"batch {BATCH}": sides})


def work(rounds: int) -> dict:
    """What a rank does; the first one measures."""
    os.sched_setaffinity(0, {int(socket.gethostname().rpartition("-")[2]) % os.cpu_count()})
    import keras
    import numpy as np
    import tensorflow as tf

    import tfdist
    from tfdist.cli.sources.layers import measure_layers
    from tfdist.cli.sources.network import find_network
    from tfdist.pipeline.layouts import predict_layouts

    stages = [tf.config.LogicalDeviceConfiguration()] * (STAGES // HOSTS)
    tf.config.set_logical_device_configuration(tf.config.list_physical_devices("CPU")[0], stages)

    def plain():
        keras.utils.set_random_seed(0)
        layers = [
            keras.layers.Conv2D(WIDTH, 3, padding="same", activation="tanh") for _ in range(LAYERS)
        ]
        return compiled(
            keras.Sequential(
                [keras.Input(SHAPE), *layers, keras.layers.Flatten(), keras.layers.Dense(10)]
            )
        )

    def compiled(model):
        model.compile(keras.optimizers.SGD(0.01, momentum=0.9), "mse")
        return model

    network = find_network(None).network
    strategy = tfdist.HierarchicalStrategy(pipelined=HOSTS)
    with strategy.scope():
        pipeline = compiled(tfdist.pipeline.PipelineModel(plain(), None, "1f1b", MICROBATCHES))
    alone = None
    if strategy.is_chief:
        with tfdist.HierarchicalStrategy(["CPU:0"], communicator="local").scope():
            alone = plain()
    random = np.random.default_rng(0)
    data = tuple(
        random.normal(size=(BATCH * STEPS, *shape)).astype("float32") for shape in (SHAPE, (10,))
    )
    found: dict[str, list[float]] = {"one_s": [], "pipeline_s": []}
    for _ in range(rounds + 1):
        if alone is not None:
            found["one_s"].append(step_s(alone, *data))
        strategy.extended.group.barrier(lambda: "train together")
        found["pipeline_s"].append(step_s(pipeline, *data))
    predicted = []
    if alone is not None:
        pairs = zip(pipeline.model.get_weights(), alone.get_weights(), strict=True)
        found["apart"] = max(float(np.abs(mine - other).max()) for mine, other in pairs)
        profile = measure_layers(alone).with_step(BATCH, statistics.median(found["one_s"][1:]))
        predicted = predict_layouts(profile, BATCH, HOSTS, STAGES // HOSTS, network, [MICROBATCHES])
    strategy.extended.group.barrier(lambda: "end together")
    if alone is None:
        raise SystemExit
    return {
        "one_s": found["one_s"][1:],
        "pipeline_s": found["pipeline_s"][1:],
        "apart": found["apart"],
        "predicted_s": next(each.step_s for each in predicted if each.stages == STAGES),
    }


def step_s(model, x, y) -> float:
    """The median time of a step.

    The first one of an epoch waits for the data, and the last one hands out weights.
    """
    import keras

    ends_s: list[float] = []
    note = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: ends_s.append(time.perf_counter())
    )
    model.fit(x, y, batch_size=BATCH, shuffle=False, verbose=0, callbacks=[note])
    return statistics.median(later - earlier for earlier, later in itertools.pairwise(ends_s[:-1]))


if __name__ == "__main__":
    main()

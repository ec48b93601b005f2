"""What does a step of a small model cost on two processes?

    python benchmarks/small_steps.py                                     about 15 minutes
    python benchmarks/small_steps.py --keras-2 .venv-addons/bin/python   adds Horovod's optimizer
    python benchmarks/small_steps.py --torch .venv-peers/bin/python      adds PyTorch DDP

A network of 4,800 weights, whose step takes less than a message, on this machine: samples of 64
numbers, a batch of 32 for all together. Each side is started in turn, and times 1,200 steps of
`fit`, or of a loop where there is no `fit`, after others that trace it. "keras-twice" are two
processes that train half a batch each and exchange nothing: what the machine gives to two at once.
Prints the median of the rounds. Writes benchmarks/results/small_steps.json.
"""

import argparse
import json
import os
import pathlib
import statistics
import subprocess
import sys
import time

import common

WIDTH = 64
CLASSES = 10
BATCH = 32
STEPS = 400
PARTIAL = 3
ON_MPI = ("mpirun", "--bind-to", "none", "-np", "2")
STARTS = {
    "keras": (),
    "keras-twice": ON_MPI,
    "mirrored": (),
    "tfdist-mpi": ON_MPI,
    "tfdist-tensorflow": ON_MPI,
    "tfdist-horovod": ("horovodrun", "-np", "2"),
    "multiworker": ON_MPI,
    "horovod": ("horovodrun", "-np", "2"),
    "ddp": ON_MPI,
}
"""What starts the processes of each side."""


def main() -> None:
    parser = argparse.ArgumentParser(description="Times steps of a small model.")
    parser.add_argument("--keras-2", type=pathlib.Path, help="a Python with Keras 2 and Horovod")
    parser.add_argument("--torch", type=pathlib.Path, help="a Python with PyTorch")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--sides", nargs="*", choices=STARTS)
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(options.worker)
        return
    pythons = {"horovod": options.keras_2, "ddp": options.torch}
    sides = [side for side in options.sides or STARTS if pythons.get(side, sys.executable)]
    times_ms: dict[str, list[float]] = {side: [] for side in sides}
    for _ in range(options.rounds):
        for side in sides:
            times_ms[side].append(run(side, pythons.get(side) or pathlib.Path(sys.executable)))
    medians_ms = {side: statistics.median(times) for side, times in times_ms.items()}
    for side, median_ms in medians_ms.items():
        print(
            f"{side:18} {median_ms:6.2f} ms, {median_ms / medians_ms[sides[0]]:5.2f} x {sides[0]}"
        )
    common.write("small_steps", {"medians_ms": medians_ms, "times_ms": times_ms})


def run(side: str, python: pathlib.Path, script: str = __file__) -> float:
    """Returns the milliseconds per step of a new job, using the tfdist in the script's tree."""
    python = python.absolute()  # not resolved: a link into an environment is what makes it one
    own_programs = pathlib.Path(sys.executable).parent  # PyTorch's environment has no mpirun
    environ = {
        **os.environ,
        "PATH": os.pathsep.join([str(python.parent), str(own_programs), os.environ["PATH"]]),
        "PYTHONPATH": str(pathlib.Path(script).resolve().parents[1]),
        "TF_CPP_MIN_LOG_LEVEL": "3",
        "OMPI_ALLOW_RUN_AS_ROOT": "1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    }
    command = [*STARTS[side], str(python), script, "--worker", side]
    done = subprocess.run(
        command, env=environ, capture_output=True, text=True, timeout=300, check=False
    )
    if "RESULT " not in done.stdout:
        sys.exit(f"{side} has failed:\n{done.stderr[-2000:]}")
    return common.parse_result(done.stdout)


# In the processes ---------------------------------------------------------------------------------


def work(side: str) -> None:
    """Times parts of the steps, and lets the first process print the median."""
    steps, rank = {"ddp": make_ddp, "multiworker": make_multiworker}.get(side, make_fit)(side)
    steps()
    times_ms = []
    for _ in range(PARTIAL):
        start_s = time.perf_counter()
        steps()
        times_ms.append(1000 * (time.perf_counter() - start_s) / STEPS)
    if rank == 0:
        common.print_result(statistics.median(times_ms))


def make_fit(side):
    import contextlib

    import keras
    import tensorflow as tf

    rank = 0
    batch = BATCH
    scope = contextlib.nullcontext()
    if side == "mirrored":
        devices = [tf.config.LogicalDeviceConfiguration()] * 2
        tf.config.set_logical_device_configuration(
            tf.config.list_physical_devices("CPU")[0], devices
        )
        scope = tf.distribute.MirroredStrategy(["CPU:0", "CPU:1"]).scope()
    elif side.startswith("tfdist"):
        import tfdist

        if side == "tfdist-tensorflow":
            set_cluster()
        strategy = tfdist.HierarchicalStrategy(
            communicator=side.partition("-")[2].replace("tensorflow", "tcp")
        )
        rank = strategy.rank
        scope = strategy.scope()
    elif side == "keras-twice":
        rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
        batch = BATCH // 2
    elif side == "horovod":
        import horovod.keras as hvd

        hvd.init()
        rank = hvd.rank()
        batch = BATCH // hvd.size()
    with scope:
        model = keras.Sequential(
            [keras.Input((WIDTH,)), keras.layers.Dense(WIDTH, "relu"), keras.layers.Dense(CLASSES)]
        )
        optimizer = keras.optimizers.SGD(0.01)
        if side == "horovod":
            optimizer = hvd.DistributedOptimizer(optimizer)
        model.compile(optimizer, keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    data = tf.data.Dataset.from_tensor_slices(samples()).repeat().batch(batch, drop_remainder=True)
    return lambda: model.fit(data, steps_per_epoch=STEPS, verbose=0), rank


def make_multiworker(side):
    """By a loop, since its `fit` fails with Keras 3."""
    import tensorflow as tf

    rank = set_cluster()
    strategy = tf.distribute.MultiWorkerMirroredStrategy()
    with strategy.scope():
        weights = [
            tf.Variable(tf.random.stateless_normal(shape, [1, 2]) / 8)
            for shape in ((WIDTH, WIDTH), (WIDTH, CLASSES))
        ]
        biases = [tf.Variable(tf.zeros([length])) for length in (WIDTH, CLASSES)]
    variables = [*weights, *biases]
    data = tf.data.Dataset.from_tensor_slices(samples()).repeat().batch(BATCH, drop_remainder=True)
    batches = iter(strategy.experimental_distribute_dataset(data))

    def replica(x, y):
        with tf.GradientTape() as tape:
            logits = tf.nn.relu(x @ weights[0] + biases[0]) @ weights[1] + biases[1]
            loss = tf.reduce_sum(tf.nn.sparse_softmax_cross_entropy_with_logits(y, logits)) / BATCH
        gradients = tf.distribute.get_replica_context().all_reduce(
            "SUM", tape.gradient(loss, variables)
        )
        for variable, gradient in zip(variables, gradients, strict=True):
            variable.assign_sub(0.01 * gradient)
        return loss

    step = tf.function(lambda x, y: strategy.run(replica, (x, y)))
    return lambda: [step(*next(batches)) for _ in range(STEPS)], rank


def make_ddp(side):
    """Over Gloo, as on CPUs."""
    import torch

    rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
    torch.distributed.init_process_group(
        "gloo", init_method=f"tcp://127.0.0.1:{PORT}", rank=rank, world_size=2
    )
    torch.set_num_threads(1)
    layers = [torch.nn.Linear(WIDTH, WIDTH), torch.nn.ReLU(), torch.nn.Linear(WIDTH, CLASSES)]
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    loss_of = torch.nn.CrossEntropyLoss()
    x, y = (torch.from_numpy(part) for part in samples())
    parts = [
        (x[at : at + BATCH // 2], y[at : at + BATCH // 2].long())
        for at in range(0, len(x), BATCH // 2)
    ]

    def steps():
        for number in range(STEPS):
            inputs, labels = parts[number % len(parts)]
            optimizer.zero_grad()
            loss_of(model(inputs), labels).backward()
            optimizer.step()

    return steps, rank


PORT = 23457


def set_cluster() -> int:
    """Has mpirun do what starts jobs by TF_CONFIG; returns the rank."""
    rank = int(os.environ.get("OMPI_COMM_WORLD_RANK", "0"))
    workers = [f"127.0.0.1:{PORT + 1 + number}" for number in range(2)]
    os.environ["TF_CONFIG"] = json.dumps(
        {"cluster": {"worker": workers}, "task": {"type": "worker", "index": rank}}
    )
    return rank


def samples():
    import numpy as np

    generator = np.random.default_rng(0)
    x = generator.normal(size=(3200, WIDTH)).astype("float32")
    y = generator.integers(0, CLASSES, 3200).astype("int32")
    return x, y


if __name__ == "__main__":
    main()

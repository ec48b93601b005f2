"""How fast are a model's gradients summed, by us and by others?

    # About 15 minutes. Without --torch, PyTorch is left out.
    sudo python benchmarks/allreduce.py --torch .venv-peers/bin/python

ResNet-50's 161 gradients, 102.2 MB: on two processes of one test host, and on two test hosts at 1
Gbit/s with two replicas each. Sides:

    tfdist-mpi         one process a host with two devices; the default strategy under mpirun
    tfdist-tensorflow  the same by TF_CONFIG, with nothing but TensorFlow installed
    tfdist-horovod     the same under horovodrun
    horovod            one process per replica, one allreduce per gradient, default settings
    multiworker        tf.distribute.MultiWorkerMirroredStrategy in a custom loop, one process
                       per host with two devices
    ddp                PyTorch's DistributedDataParallel over Gloo, one process per replica,
                       gradients as views of its buckets

The sides take turns: each round starts each side once, and times a few steps after two that warm
up. On all sides gradients are there at once, so that nothing but their sum is timed. PyTorch takes
one thread a process, as `torchrun` gives it. Prints medians, bytes that leave a host, and the ratio
to the wire's bound, 2 (H - 1) / H * bytes / rate. Writes results/allreduce.json and .png.
"""

import argparse
import json
import math
import os
import pathlib
import statistics
import sys
import time
from collections.abc import Callable, Sequence

import common
import hosts

SIDES = ("tfdist-mpi", "tfdist-tensorflow", "tfdist-horovod", "horovod", "multiworker", "ddp")
REPLICAS = 2
STEPS = 4
LAYOUTS = {"one host": (1, None), "2 hosts, 1 Gbit/s": (2, 1000)}
"""How many hosts, and the rate between them in 10^6 bits a second."""


def main() -> None:
    parser = argparse.ArgumentParser(description="Times the sum of ResNet-50's gradients.")
    parser.add_argument(
        "--torch", type=pathlib.Path, help="a Python with PyTorch: make .venv-peers/ready"
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--one-host",
        nargs="+",
        choices=SIDES,
        help="only these sides, on one host; nothing is written then",
    )
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(options.worker)
        return
    if options.one_host:
        report(
            "one host",
            run_sides(__file__, options.one_host, None, options.rounds, 1, options.torch),
            None,
        )
        return
    sides = [side for side in SIDES if side != "ddp" or options.torch]
    results: dict[str, dict] = {
        "gradient_bytes": gradient_bytes(),
        "bounds_s": {},
        "medians_s": {},
        "found": {},
    }
    for layout, (count, rate_mbit) in LAYOUTS.items():
        by_side = run_sides(__file__, sides, rate_mbit, options.rounds, count, options.torch)
        if rate_mbit:
            results["bounds_s"][layout] = bound_s(rate_mbit)
        results["medians_s"][layout] = {
            side: statistics.median(values["times_s"]) for side, values in by_side.items()
        }
        results["found"][layout] = by_side
        report(layout, by_side, results["bounds_s"].get(layout))
    path = common.write("allreduce", results)
    common.draw_bars(
        path, "Sum of ResNet-50's gradients", "seconds", results["medians_s"], results["bounds_s"]
    )


def gradient_bytes() -> int:
    return 4 * sum(map(math.prod, common.resnet50_shapes()))


def bound_s(rate_mbit: float) -> float:
    """How long the wire between two hosts needs for all gradients, sent once and received once."""
    return gradient_bytes() / (rate_mbit * 1e6 / 8)


def run_sides(
    script: str,
    sides: Sequence[str],
    rate_mbit: float | None,
    rounds: int,
    count: int = 2,
    torch: pathlib.Path | None = None,
) -> dict[str, dict[str, list[float]]]:
    """Runs the sides in turn on `count` test hosts, and returns their times and traffic."""
    by_side: dict[str, dict[str, list[float]]] = {
        side: {"times_s": [], "sent_bytes": []} for side in sides
    }
    with hosts.make_lab(count, rate_mbit) as lab:
        for _ in range(rounds):
            for side in sides:
                # Not resolved: a link into an environment is what makes it one.
                python = str(torch.absolute()) if torch and side == "ddp" else sys.executable
                result = common.parse_result(
                    lab.run(command(lab, side, script, python), 600, hosts.environ(lab))
                )
                for name, values in result.items():
                    by_side[side][name] += values
    return by_side


def report(layout: str, by_side: dict, least_s: float | None) -> None:
    print(layout, f"(the wire's bound: {least_s:.3f} s)" if least_s else "")
    first = statistics.median(next(iter(by_side.values()))["times_s"])
    for side, values in by_side.items():
        median_s = statistics.median(values["times_s"])
        sent_mb = statistics.median(values["sent_bytes"]) / 1e6
        bound = f", {median_s / least_s:.3f} x the bound" if least_s else ""
        compared = f"{median_s / first:5.2f} x the first{bound}, {sent_mb:.1f} MB a host"
        print(
            f"  {side:18} {median_s:7.3f} s (median of {len(values['times_s'])}), {compared}",
            flush=True,
        )


def command(lab: hosts.Lab, side: str, script: str, python: str = sys.executable) -> list[str]:
    """Returns the command that launches one side.

    Horovod, DDP and single-host runs use one process per replica, the others one per host.
    """
    per_host = REPLICAS if side in ("horovod", "ddp") or len(lab.hosts) == 1 else 1
    worker = [python, script, "--worker", side]
    if "horovod" in side:
        return ["horovodrun", *lab.horovodrun_options(per_host), *worker]
    return [
        "mpirun",
        *lab.mpirun_options(per_host),
        "-x",
        "LAB_HOSTS",
        "-x",
        common.SHAPES,
        *worker,
    ]


# On the hosts -------------------------------------------------------------------------------------


def work(side: str) -> None:
    if side == "ddp":
        time_steps(*make_ddp())
        return
    makers = {
        "horovod": horovod,
        "multiworker": multiworker,
        "tfdist-tensorflow": tfdist_tensorflow,
    }
    # Horovod's own has a device a process, others have all replicas of a host.
    make_and_time(
        makers.get(side, tfdist_plain),
        1 if side == "horovod" or len(host_names()) == 1 else REPLICAS,
    )


def host_names() -> list[str]:
    return os.environ["LAB_HOSTS"].split(",")


def make_and_time(make: Callable, devices: int = REPLICAS, steps: int = STEPS) -> None:
    """Times some steps of what is made, in a process with so many devices."""
    import tensorflow as tf

    configurations = [tf.config.LogicalDeviceConfiguration()] * devices
    tf.config.set_logical_device_configuration(
        tf.config.list_physical_devices("CPU")[0], configurations
    )
    time_steps(*make(tf), steps)


def time_steps(
    step: Callable[[], object], barrier: Callable[[], object], rank: int, steps: int = STEPS
) -> None:
    """Times some steps; rank 0 reports them."""
    step()
    step()  # PyTorch plans its buckets anew after the first one
    times_s = []
    sent_bytes = []
    barrier()
    # One step follows the other, as in training: after a barrier, ranks would begin at different
    # times.
    for _ in range(steps):
        sent = hosts.sent_bytes()
        begin = time.perf_counter()
        step()
        times_s.append(time.perf_counter() - begin)
        sent_bytes.append(hosts.sent_bytes() - sent)
    if rank == 0:
        common.print_result({"times_s": times_s, "sent_bytes": sent_bytes})
    barrier()


def tfdist_plain(tf, compression=None, communicator="auto"):
    import tfdist

    strategy = tfdist.HierarchicalStrategy(compression=compression, communicator=communicator)
    return replicated_step(tf, strategy), replicated_barrier(tf, strategy), strategy.rank


def tfdist_tensorflow(tf):
    set_tf_config()
    return tfdist_plain(tf, communicator="tcp")


def multiworker(tf):
    rank = set_tf_config()
    strategy = tf.distribute.MultiWorkerMirroredStrategy()
    return replicated_step(tf, strategy), replicated_barrier(tf, strategy), rank


def set_tf_config():
    """Has mpirun do what starts jobs by TF_CONFIG; returns the rank."""
    rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
    per_host = int(os.environ["OMPI_COMM_WORLD_LOCAL_SIZE"])
    cluster = {
        "worker": [
            f"{host}:{23456 + number}" for host in host_names() for number in range(per_host)
        ]
    }
    os.environ["TF_CONFIG"] = json.dumps(
        {"cluster": cluster, "task": {"type": "worker", "index": rank}}
    )
    return rank


def replicated_barrier(tf, strategy):
    return tf.function(
        lambda: strategy.run(
            lambda: tf.distribute.get_replica_context().all_reduce("SUM", tf.zeros([1]))
        )
    )


def replicated_step(tf, strategy):
    """A step in which each replica has gradients of its own, and sums them as an optimizer does.

    Like a training step it gives Python one number, which needs all sums: to hand over 322 tensors
    takes several milliseconds.
    """
    with strategy.scope():
        gradients = [
            tf.Variable(tf.random.stateless_normal(shape, (1, 2)))
            for shape in common.resnet50_shapes()
        ]

    def replica():
        values = [gradient.read_value() for gradient in gradients]
        # Ours knows by the variables that these are gradients, which it may compress.
        if hasattr(strategy, "topology"):
            from tfdist.integration.optimizers.reduction import all_reduce_gradients

            return use(tf, all_reduce_gradients(values, gradients))
        return use(tf, tf.distribute.get_replica_context().all_reduce("SUM", values))

    return tf.function(lambda: strategy.run(replica))


def use(tf, sums):
    """Returns a number that depends on every sum, so reading it waits for all of them."""
    return tf.add_n([tf.reshape(total, [-1])[0] for total in sums])


def horovod(tf):
    import horovod.tensorflow as hvd

    hvd.init()
    gradients = [
        tf.Variable(tf.random.stateless_normal(shape, (1, 2)), trainable=False)
        for shape in common.resnet50_shapes()
    ]

    @tf.function
    def traced():
        return use(
            tf,
            [
                hvd.allreduce(g.read_value(), op=hvd.Sum, name=f"gradient.{i}")
                for i, g in enumerate(gradients)
            ],
        )

    return traced, lambda: hvd.allreduce(tf.zeros([1]), name="barrier").numpy(), hvd.rank()


def make_ddp():
    import torch

    rank, size = (int(os.environ[f"OMPI_COMM_WORLD_{name}"]) for name in ("RANK", "SIZE"))
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    torch.set_num_threads(1)
    torch.distributed.init_process_group(
        "gloo", init_method=f"tcp://{host_names()[0]}:23457", rank=rank, world_size=size
    )
    gradients = [torch.randn(shape) for shape in common.resnet50_shapes()]

    class Given(torch.autograd.Function):
        """Has these gradients, whatever it is given."""

        @staticmethod
        def forward(context, *weights):
            return weights[0].new_zeros(())

        @staticmethod
        def backward(context, gradient):
            # Else PyTorch copies them once more, since Python holds them.
            return tuple(tensor.detach() for tensor in gradients)

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.weights = torch.nn.ParameterList(
                [torch.nn.Parameter(torch.zeros_like(tensor)) for tensor in gradients]
            )

        def forward(self):
            return Given.apply(*self.weights)

    model = torch.nn.parallel.DistributedDataParallel(Model(), gradient_as_bucket_view=True)

    def step():
        model.zero_grad()
        model().backward()

    return step, torch.distributed.barrier, rank


if __name__ == "__main__":
    main()

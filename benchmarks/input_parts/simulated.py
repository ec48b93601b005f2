"""The input of rank 0 of a large job, whose other ranks answer what this one does."""

import os
import time

from input_parts import pipelines
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.data.split.dataset import SplitInput
from tfdist.data.split.pipeline import split_pipeline

RANKS = (1, 256)
STEPS = 5


class EchoingPeers:
    """Stands in for the coordinator; the barrier of each step finds that all have a batch."""

    next_batch = 0
    common_next_batch = 0

    def __init__(self, size: int) -> None:
        self._size = size

    def gather(self, purpose: str, value: int) -> list[int]:
        return [value] * self._size


def steps_of(size: int):
    """Reads and parses records without decoding them, which would hide any other cost."""
    world = World(0, Topology(tuple(map(str, range(size))), (1,) * size))
    dataset = pipelines.records("links/*").batch(pipelines.BATCH * size)
    source = SplitInput(dataset, split_pipeline(dataset, world), world, reads_ahead=False)
    peers = EchoingPeers(size)
    for step in source.read(iter(source.undecoded), peers, 0):
        peers.common_next_batch = peers.next_batch
        yield step


def time_steps(rounds: int) -> dict[int, list[float]]:
    """Returns the CPU seconds of a step's input in each round, by the number of ranks."""
    os.makedirs("links")
    per_file = pipelines.IMAGES // pipelines.FILES
    per_rank = (rounds + 3) * STEPS * pipelines.BATCH // per_file
    for number in range(max(RANKS) * per_rank):
        os.symlink(f"../{number % pipelines.FILES}.tfrecord", f"links/{number}")

    streams = {size: steps_of(size) for size in RANKS}
    times_s = {size: [] for size in RANKS}
    for number in range(rounds + 1):
        for size in sorted(RANKS, reverse=number % 2):
            start_s = time.process_time()
            for _ in range(STEPS):
                next(streams[size])
            time.sleep(0.3)  # until tf.data has refilled its buffers
            times_s[size].append((time.process_time() - start_s) / STEPS)
    return {size: values[1:] for size, values in times_s.items()}

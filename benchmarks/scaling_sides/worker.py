"""One process of a job: `python -m scaling_sides.worker SIDE LAUNCH MODEL SOCKET`."""

import os
import sys

from scaling_sides.sides import SIDES
from scaling_sides.turns import Turns

RANK_VARIABLES = ("OMPI_COMM_WORLD_RANK", "HOROVOD_RANK", "RANK")


def main(name: str, launch: str, model: str, address: str) -> None:
    side = SIDES[name].launched(launch)
    rank = next((int(os.environ[key]) for key in RANK_VARIABLES if key in os.environ), 0)
    # Before the framework starts its threads, which inherit it.
    cores = sorted(os.sched_getaffinity(0))
    if side.is_pinned:
        os.sched_setaffinity(0, cores[:2] if side.method == "data-parallel" else [cores[rank]])

    turns = Turns(address)
    if side.framework == "torch":
        from scaling_sides.torch_training import train
    else:
        from scaling_sides.keras_training import train
    turns.start_clock()
    train(side, model, rank, turns)


if __name__ == "__main__":
    main(*sys.argv[1:])

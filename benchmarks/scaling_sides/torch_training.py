"""Trains a PyTorch model until the process is ended."""

import itertools
import os

import torch
from torch import nn

from scaling_sides import torch_models, workloads
from scaling_sides.sides import Side
from scaling_sides.turns import Turns


def train(side: Side, name: str, rank: int, turns: Turns) -> None:
    torch.set_flush_denormal(True)  # as TensorFlow and XLA do
    model = torch_models.build(name)
    if side.method == "ddp":
        torch.distributed.init_process_group(
            "gloo", init_method=os.environ["STORE"], rank=rank, world_size=workloads.RANKS
        )
        model = nn.parallel.DistributedDataParallel(
            model,
            gradient_as_bucket_view=True,
            broadcast_buffers=False,
            bucket_cap_mb=None if side.is_fused else 2,
        )
    if side.torch_compile:
        model = torch.compile(model)  # around DDP, so that it splits the graph at the buckets
    optimizer = torch.optim.Adam(model.parameters(), workloads.LEARNING_RATE, fused=True)

    for batch in itertools.cycle(workloads.batches(name, rank)):
        turns.before_step()
        *inputs, labels = map(torch.from_numpy, batch)
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(*inputs).flatten(0, -2), labels.flatten().long())
        loss.backward()
        optimizer.step()
        loss.item()

"""Trains the models of fit.py with PyTorch DDP: `torch_side.py ddp FOLDER EPOCHS MODEL...`."""

import os
import sys

import torch
from torch import nn
from turns import RATE, samples, STEPS, Turns


class Residual(nn.Sequential):
    """Adds its input to the result of its layers."""

    def forward(self, x):
        return x + super().forward(x)


class CausalAttention(nn.MultiheadAttention):
    """Self-attention to earlier positions."""

    def forward(self, x):
        mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1])
        return super().forward(x, x, x, need_weights=False, attn_mask=mask, is_causal=True)[0]


def build(name: str) -> nn.Module:
    if name == "mlp":
        return nn.Sequential(
            *(Residual(nn.LayerNorm(128), nn.Linear(128, 128), nn.GELU()) for _ in range(12)),
            nn.Linear(128, 32),
        )
    if name == "transformer":
        blocks = []
        for _ in range(4):
            blocks.append(Residual(nn.LayerNorm(192), CausalAttention(192, 4, batch_first=True)))
            blocks.append(
                Residual(nn.LayerNorm(192), nn.Linear(192, 768), nn.GELU(), nn.Linear(768, 192))
            )
        return nn.Sequential(nn.Embedding(1000, 192), *blocks, nn.Linear(192, 1000))
    blocks = [
        Residual(nn.GroupNorm(4, 32), nn.Conv2d(32, 32, 3, padding=1), nn.ReLU()) for _ in range(8)
    ]
    return nn.Sequential(
        nn.Conv2d(3, 32, 3, 2, 1), *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, 10)
    )


def train(name: str, turns: Turns, size: int) -> None:
    model = nn.parallel.DistributedDataParallel(build(name), gradient_as_bucket_view=True)
    optimizer = torch.optim.Adam(model.parameters(), RATE)
    x, y = map(torch.from_numpy, samples(name, turns.rank, size))
    x = x.permute(0, 3, 1, 2).contiguous() if name == "convnet" else x

    def step(x, y):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x).flatten(0, -2), y.flatten())
        loss.backward()
        optimizer.step()
        return loss.item()

    turns.run(step, list(zip(x.chunk(STEPS[name]), y.long().chunk(STEPS[name]), strict=True)))


def main(side: str, folder: str, epochs: str, *models: str) -> None:
    turns = Turns(folder, int(epochs))
    size = int(os.environ["OMPI_COMM_WORLD_SIZE"])
    torch.distributed.init_process_group(
        "gloo", init_method=os.environ["STORE"], rank=turns.rank, world_size=size
    )
    # Rank 0 serves the store, and must not stop before the other has connected.
    torch.distributed.barrier()
    for name in models:
        turns.wait()
        train(name, turns, size)
    turns.wait()


if __name__ == "__main__":
    main(*sys.argv[1:])

"""The sizes and the data of each model, for all frameworks."""

from typing import NamedTuple

import numpy as np

RANKS = 2
LEARNING_RATE = 1e-4
IMAGE = (64, 64, 3)
CLASSES = 10
PATCH = 8
WIDTH = 192
HEADS = 4
VOCABULARY = 2000
TOKENS = 32
TABLES = 26
TABLE_SHAPE = (10_000, 16)
DENSE_FEATURES = 13
MLP_WIDTH = 128
MLP_CLASSES = 32


class Workload(NamedTuple):
    """A model's kind of input, global batch size, steps per epoch and trainable parameters."""

    inputs: str
    batch_size: int
    steps: int
    parameters: int


WORKLOADS = {
    "mlp": Workload("vectors", 256, 500, 205_344),
    "gated_mlp": Workload("vectors", 256, 500, 797_728),
    "resnet50": Workload("images", 16, 50, 23_555_082),
    "efficientnet": Workload("images", 16, 50, 4_020_358),
    "vit": Workload("images", 16, 50, 2_720_842),
    "gpt2": Workload("tokens", 16, 500, 5_728_896),
    "recommender": Workload("clicks", 512, 500, 4_681_490),
    "mobilenet": Workload("images", 16, 50, 3_217_226),
    "lstm": Workload("tokens", 16, 500, 1_361_360),
    "small_gpt": Workload("sentences", 16, 100, 2_164_456),
    "small_convnet": Workload("thumbnails", 64, 50, 75_722),
}
ONLY_DEFAULT_LAUNCH = ("small_gpt", "small_convnet")


def check_parameters(name: str, count: int) -> None:
    """Raises if a framework's version of a model differs in size from the others."""
    expected = WORKLOADS[name].parameters
    if abs(count - expected) > 0.001 * expected:
        raise ValueError(f"{name} has {count:,} trainable parameters instead of {expected:,}.")


def samples(name: str, rank: int | None = None, steps: int | None = None) -> list[np.ndarray]:
    """Returns an epoch's inputs, then its labels; for a rank, only its share of each batch."""
    workload = WORKLOADS[name]
    steps = steps or workload.steps
    arrays = _draw(workload.inputs, steps * workload.batch_size)
    if rank is None:
        return arrays
    return [
        array.reshape(steps, RANKS, -1)[:, rank].reshape(-1, *array.shape[1:]) for array in arrays
    ]


def batches(name: str, rank: int) -> list[tuple[np.ndarray, ...]]:
    """Returns a rank's batches, for loops without `fit`."""
    columns = [np.split(array, WORKLOADS[name].steps) for array in samples(name, rank)]
    return list(zip(*columns, strict=True))


def _draw(kind: str, count: int) -> list[np.ndarray]:
    rng = np.random.default_rng(0)

    def floats(*shape):
        return rng.random((count, *shape), np.float32)

    def integers(limit, *shape):
        return rng.integers(0, limit, (count, *shape), np.int32)

    if kind == "images":
        return [floats(*IMAGE), integers(CLASSES)]
    if kind == "tokens":
        tokens = integers(VOCABULARY, TOKENS)
        return [tokens, np.roll(tokens, -1, 1)]
    if kind == "thumbnails":
        return [floats(32, 32, 3), integers(CLASSES)]
    if kind == "sentences":
        tokens = integers(1000, 64)
        return [tokens, np.roll(tokens, -1, 1)]
    if kind == "clicks":
        ids = [integers(TABLE_SHAPE[0], 1) for _ in range(TABLES)]
        return [floats(DENSE_FEATURES), *ids, integers(2)]
    return [floats(MLP_WIDTH), integers(MLP_CLASSES)]

"""What cannot be in a pipeline."""

from collections.abc import Sequence
from typing import Any


def check_strategy(strategy: Any) -> None:
    """Refuses a strategy in which a process holds several replicas."""
    replicas = strategy.num_replicas_in_sync // getattr(strategy, "size", 1)
    if replicas > 1:
        raise ValueError(
            "Under a strategy each process is one pipeline, whose stages are the process's devices: use "
            f"tfdist.HierarchicalStrategy(pipelined=True). Received: {type(strategy).__name__} with {replicas} replicas a process."
        )


def check_same_number(stages: int, places: Sequence[str]) -> None:
    """Refuses a rank that has more or fewer devices than the first one, whose cut is everyone's."""
    if stages != len(places):
        raise ValueError(
            "All ranks of a pipeline have as many devices, since each has as many stages. Received: the first rank's make "
            f"{stages} stages, this one's {len(places)}."
        )


def check_stages(stages: Sequence[Any]) -> None:
    """Refuses a pipeline over ranks in which a stage, one of these models, would have nothing to train."""
    for number, stage in enumerate(stages):
        if not stage.trainable_variables:
            raise ValueError(
                "In a pipeline over ranks each stage has weights to train: take fewer, or give `balance` as a list. "
                f"Received: stage {number} with the layers {[layer.name for layer in stage.layers[1:]]}."
            )

"""The arguments of the strategy that change how a step runs."""

import dataclasses
from typing import Literal

from tfdist.arguments import InputCheck


@dataclasses.dataclass(frozen=True, kw_only=True)
class StepOptions:
    """A part of `tfdist.strategy.options.Options`; `HierarchicalStrategy` describes each."""

    pipelined: bool | int = False
    check_input: InputCheck = "auto"
    loss_reduction: Literal["auto", "mean", "sum"] = "auto"
    sync_batch_norm: bool | Literal["auto"] = "auto"
    global_randomness: bool = False
    partition_steps: bool | Literal["always"] = True
    shard_input: bool = False

    @property
    def checks_input(self) -> bool:
        return self.check_input != "off"

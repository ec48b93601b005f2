"""What can be measured: workloads, and the ways to train them. Imports no TensorFlow."""

import dataclasses
import pathlib
from typing import NamedTuple

KERNELS_MS = (30, 200)
"""The modelled time of a step's products and convolutions. An A100 needs 27 ms for ResNet-50."""
ALL_REDUCE_SHARE = 0.1
"""That of an all-reduce of all dense gradients, relative to the above, in a job on one host."""
WITHIN_HOSTS_MS = 5
NETWORKS_MS = (80, 320)
"""The same on two hosts. For ResNet-50: 20 GB/s within them, and 10 or 2.5 Gbit/s between."""


@dataclasses.dataclass(frozen=True)
class Workload:
    """How a model of models.py is trained."""

    policy: str
    batch_per_gpu: int
    needs_hub: bool = False
    needs_tfdist: bool = False  # Plain Keras fails on it.

    @property
    def capability(self) -> int:
        """An H100 for bfloat16, which a T4 lacks."""
        return 90 if "bfloat16" in self.policy else 75


@dataclasses.dataclass(frozen=True)
class Side:
    """A layout and the settings of tfdist on it."""

    processes: int = 1
    gpus_per_process: int = 1
    uses_horovod: bool = False
    uses_tfdist: bool = True
    uses_keras_2: bool = False  # tf_keras, with XLA's auto-clustering
    revision: str = ""  # of tfdist, if not this checkout
    is_restart: bool = False  # whether an earlier launch has filled XLA's persistent cache
    hosts: int = 1  # pretended
    options: dict[str, str | bool] = dataclasses.field(default_factory=dict)  # of `distribute`
    baseline: str = "plain"  # the side whose steps alternate with this one's

    @property
    def gpus(self) -> int:
        return self.processes * self.gpus_per_process

    @property
    def gpus_per_host(self) -> int:
        return self.gpus // self.hosts


class Durations(NamedTuple):
    """What a turn models: the time of the kernels, and of an all-reduce between hosts."""

    kernels_ms: float
    network_ms: float = 0


@dataclasses.dataclass(frozen=True)
class Case:
    """What a job tells its workers."""

    model: str
    side: str
    num_turns: int
    folder: pathlib.Path
    within_hosts_ms: float = WITHIN_HOSTS_MS


WORKLOADS = {
    "resnet50": Workload("mixed_float16", 64),
    "bert": Workload("mixed_bfloat16", 32),
    "llama": Workload("mixed_bfloat16", 4, needs_hub=True),
    "llama_lora": Workload("mixed_bfloat16", 4, needs_hub=True),
    "llama_remat": Workload("mixed_bfloat16", 4, needs_hub=True, needs_tfdist=True),
    # Held out: do not tune on these two.
    "mobilenet": Workload("mixed_float16", 64),
    "vit": Workload("mixed_bfloat16", 64),
    "small_conv": Workload("mixed_float16", 64),
    "small_transformer": Workload("mixed_bfloat16", 32),
    "small_llama": Workload("mixed_bfloat16", 4, needs_hub=True),
    "small_llama_lora": Workload("mixed_bfloat16", 4, needs_hub=True),
}
SIDES = {
    "plain": Side(uses_tfdist=False),
    "1x2": Side(1, 2),
    "2x1": Side(2, 1),
    "horovodrun": Side(2, 1, uses_horovod=True),
    "shard_optimizer": Side(2, 1, options={"shard_optimizer": True}),
    "shard_weights": Side(2, 1, options={"shard_weights": True}),
    "sync_batch_norm": Side(2, 1, options={"sync_batch_norm": True}),
    "1.4.0": Side(2, 1, revision="9366ee7e"),
    "plain_restart": Side(uses_tfdist=False, is_restart=True, baseline="plain_restart"),
    "restart": Side(2, 1, is_restart=True, baseline="plain_restart"),
    # Horovod's optimizer reduces nothing in the `fit` of Keras 3.
    "plain_keras_2": Side(uses_tfdist=False, uses_keras_2=True, baseline="plain_keras_2"),
    "horovod": Side(
        2, uses_horovod=True, uses_tfdist=False, uses_keras_2=True, baseline="plain_keras_2"
    ),
    "flat": Side(4, hosts=2, baseline="flat"),
    "hierarchical": Side(4, hosts=2, options={"algorithm": "hierarchical"}, baseline="flat"),
    "hierarchical_fp16": Side(
        4, hosts=2, options={"algorithm": "hierarchical", "compression": "fp16"}, baseline="flat"
    ),
}

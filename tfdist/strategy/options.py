"""Declares and checks the arguments of `HierarchicalStrategy` and `tfdist.distribute`."""

import dataclasses
import functools
import inspect
from collections.abc import Callable, Collection
from typing import Concatenate, get_args, Literal, ParamSpec, TYPE_CHECKING, TypeVar

import tensorflow as tf

from tfdist._compat.behavior import keras_features
from tfdist.arguments import check_known, InputCheck
from tfdist.comm.backends.backend import Backend
from tfdist.comm.reducers.selection import ALGORITHMS
from tfdist.compatibility import ARGUMENT_CONFLICTS, Feature, Features
from tfdist.errors import ArgumentTypeError, IncompatibleArgumentsError, InvalidArgumentError
from tfdist.plans.buckets import DEFAULT_FUSION_BYTES
from tfdist.step.options import StepOptions

# A feature is imported only if an argument chooses it. Its annotations are quoted one by one, since
# `__post_init__` needs the others evaluated to find the `bool` fields.
if TYPE_CHECKING:
    from tfdist.compression import PowerSGD
    from tfdist.sync.base import Sync

_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")
_Self = TypeVar("_Self")

_CHOICES: dict[str, Collection[object]] = {
    "algorithm": ALGORITHMS,
    "check_input": get_args(InputCheck),
    "elastic": (None, True, False),
    "loss_reduction": ("auto", "mean", "sum"),
    "partition_steps": (True, False, "always"),
    "shard_optimizer": (True, False, "hosts"),
    "shard_weights": (True, False, "hosts"),
    "sync_batch_norm": (True, False, "auto"),
}
# These may differ between ranks, or are compared in another way.
_NOT_COMPARED = ("check_input", "devices", "elastic", "hide_other_gpus", "pipelined")


@dataclasses.dataclass(frozen=True)
class Options(StepOptions):
    """The arguments of `HierarchicalStrategy`, which describes them, and their defaults."""

    devices: list[str] | None = None
    _: dataclasses.KW_ONLY
    communicator: str | tf.distribute.cluster_resolver.ClusterResolver = "auto"
    fusion_bytes: int = DEFAULT_FUSION_BYTES
    compression: "str | PowerSGD | None" = None
    algorithm: str = "auto"
    sync: "Sync | None" = None
    elastic: bool | None = None
    shard_optimizer: bool | Literal["hosts"] = False
    shard_weights: bool | Literal["hosts"] = False
    shard_embeddings: bool = True
    hide_other_gpus: bool = True

    def __post_init__(self) -> None:
        object.__setattr__(self, "pipelined", int(self.pipelined))
        _compressor_of(self.compression)  # refuses an unknown one
        for field in dataclasses.fields(self):
            choices = (True, False) if field.type is bool else _CHOICES.get(field.name)
            if choices is not None:
                check_known(field.name, getattr(self, field.name), choices)
        self._check_conflicts()
        if self.sync is not None:
            _check_sync(self.sync)
        if self.fusion_bytes < 0:
            raise InvalidArgumentError(
                "`fusion_bytes` must be 0 or more.", fusion_bytes=self.fusion_bytes
            )

    def _check_conflicts(self) -> None:
        """Refuses the conflicts between arguments that can be detected without other ranks."""
        has_other_shards = self.shard_optimizer not in (False, self.shard_weights)
        arguments = {
            Feature.GLOBAL_RANDOMNESS: ("global_randomness", self.global_randomness),
            Feature.LOSS_REDUCTION: ("loss_reduction", self.loss_reduction != "auto"),
            Feature.NO_PARTITIONING: ("partition_steps", not self.partition_steps),
            Feature.OTHER_SHARD_GROUPS: ("shard_optimizer", has_other_shards),
            Feature.PIPELINE: ("pipelined", bool(self.pipelined)),
            Feature.REPLICATED_EMBEDDINGS: ("shard_embeddings", not self.shard_embeddings),
            Feature.STATED_PARTITIONING: ("partition_steps", self.partition_steps == "always"),
            Feature.SYNC: ("sync", self.sync is not None),
            Feature.SYNC_BATCH_NORM: ("sync_batch_norm", self.sync_batch_norm is True),
            Feature.WEIGHT_SHARDING: ("shard_weights", bool(self.shard_weights)),
        }
        for conflict in ARGUMENT_CONFLICTS:
            in_use = dict(arguments[feature] for feature in conflict.features)
            if all(in_use.values()):
                received = {name: getattr(self, name) for name in in_use}
                raise IncompatibleArgumentsError(conflict.message, **received)

    @functools.cached_property
    def compressor(self) -> "str | PowerSGD":
        """`compression` as the name of a compressor, or as a `PowerSGD`."""
        return _compressor_of(self.compression)

    def settings(self, backend: Backend) -> dict[str, object]:
        """Returns what must be equal on all ranks."""
        sync = self.sync
        names = [field.name for field in dataclasses.fields(self)]
        return {name: getattr(self, name) for name in names if name not in _NOT_COMPARED} | {
            "communicator": backend.name,
            "compression": self._compression_config(),
            "sync": {"class": type(sync).__name__, **sync.get_config()} if sync else None,
        }

    def _compression_config(self) -> str | dict[str, object]:
        if self.compressor == "none":
            return "none"
        from tfdist.compression import config_of

        return config_of(self.compressor)

    def features(self, backend: Backend) -> Features:
        """Returns the options as features in the table of `tfdist.compatibility`."""
        return {
            **(self.sync.features if self.sync else {}),
            Feature.COMPRESSION: self.compressor != "none" and self.compressor,
            Feature.POWER_SGD: not isinstance(self.compressor, str) and self.compressor,
            Feature.SHARDING: self.shard_optimizer or None,
            Feature.GLOBAL_SHARDING: self.shard_optimizer is True,
            Feature.WEIGHT_SHARDING: self.shard_weights or None,
            Feature.INPUT_SHARDING: self.shard_input,
            Feature.ELASTIC: backend.is_elastic,
            # Asking makes tfdist choose a Keras package, so only elastic jobs do it.
            **(keras_features() if backend.is_elastic else {}),
            Feature.PIPELINE: self.pipelined or None,
            Feature.PIPELINE_OVER_RANKS: self.pipelined > 1 and self.pipelined,
            Feature.NATIVE_ALL_REDUCE: self.algorithm == "engine",
            Feature.ORDERED_BACKEND: backend.in_order and backend.name,
            Feature.HOROVOD: backend.name == "horovod",
        }


def _compressor_of(compression: "str | PowerSGD | None") -> "str | PowerSGD":
    if compression in (None, "none"):
        return "none"
    from tfdist.compression import compression_of

    return compression_of(compression)


def _check_sync(sync: object) -> None:
    from tfdist.sync.base import Sync
    from tfdist.sync.policies.registry import policy_for

    if not isinstance(sync, Sync):
        raise InvalidArgumentError(
            "`sync` must be one of `tfdist.sync`, such as LocalSGD(every_steps=8).", sync=sync
        )
    policy_for(sync)  # refuses one without a policy, also in one process


def with_arguments_of(
    cls: Callable[_Parameters, Options],
) -> Callable[[Callable[[Options], _Result]], Callable[_Parameters, _Result]]:
    """Returns a decorator that makes a function of one `Options` take that class's arguments.

    Both editors and run-time inspection see the new signature.
    """
    return functools.partial(_taking_arguments, cls)


def method_with_arguments_of(
    cls: Callable[_Parameters, Options],
) -> Callable[[Callable[[_Self, Options], None]], Callable[Concatenate[_Self, _Parameters], None]]:
    """Returns a decorator like that of `with_arguments_of`, for a constructor."""
    return functools.partial(_taking_arguments, cls)


def _taking_arguments(
    cls: Callable[..., Options], function: Callable[..., _Result]
) -> Callable[..., _Result]:
    """Replaces the last parameter of a function by those from which `cls` creates it."""
    original = inspect.signature(function)
    *leading, _ = original.parameters.values()
    signature = original.replace(parameters=[*leading, *inspect.signature(cls).parameters.values()])

    @functools.wraps(function)
    def call(*args: object, **kwargs: object) -> _Result:
        try:
            signature.bind(*args, **kwargs)
        except TypeError as error:
            raise ArgumentTypeError(f"{function.__qualname__}() {error}") from None
        return function(*args[: len(leading)], cls(*args[len(leading) :], **kwargs))

    vars(call)["__signature__"] = signature
    return call

"""The parts of Horovod that are refused, and what to use instead."""

from typing import NoReturn

from tfdist.errors import UnsupportedError

global_process_set = "global_process_set"
"""The default of each `process_set` argument, and its only allowed value."""

_ALL_RANKS = "Every collective includes all ranks. To split a model, use tfdist.pipeline"
_VARIABLES = "Use `broadcast_variables` or `BroadcastGlobalVariablesCallback`"
_LOCAL_LAYERS = "Give the local layers a plain tape or optimizer of their own"
_FROM_ALLREDUCE = "Use `allreduce`, and slice its result"
_INSTEAD = {
    "elastic": "Use `tfdist.distribute()` under `tfdist run --min-np`, which needs no state object",
    "Adasum": "Use `Average`, for large batches with `tfdist.optimizers.LARS`",
    "ProcessSet": _ALL_RANKS,
    "add_process_set": _ALL_RANKS,
    "remove_process_set": _ALL_RANKS,
    "process_set": _ALL_RANKS,
    "process_sets": _ALL_RANKS,
    "comm": _ALL_RANKS,
    "SyncBatchNormalization": "Use `tfdist.distribute(sync_batch_norm=True)`",
    "PartialDistributedGradientTape": _LOCAL_LAYERS,
    "PartialDistributedOptimizer": _LOCAL_LAYERS,
    "BroadcastGlobalVariablesHook": _VARIABLES,
    "broadcast_global_variables": _VARIABLES,
    "alltoall": "Use `allgather`, and slice its result",
    "grouped_allgather": "Call `allgather` for each tensor",
    "reducescatter": _FROM_ALLREDUCE,
    "grouped_reducescatter": _FROM_ALLREDUCE,
    "start_timeline": "Use `tf.profiler`",
    "stop_timeline": "Use `tf.profiler`",
}


class _RefusedNameError(UnsupportedError, AttributeError):
    """Lets a script test for a feature with `hasattr`."""


def refuse(name: str) -> NoReturn:
    """Raises the error for a name or an argument of Horovod."""
    raise _RefusedNameError(f"tfdist.horovod has no `{name}`. {_INSTEAD[name]}.", name=name)


def missing_attribute(name: str) -> NoReturn:
    """Serves as the `__getattr__` of a public module."""
    if name in _INSTEAD:
        refuse(name)
    raise AttributeError(f"tfdist.horovod has no attribute {name!r}")


def check_process_set(process_set: object) -> None:
    """Refuses a collective of only some ranks."""
    if process_set != global_process_set:
        refuse("process_set")

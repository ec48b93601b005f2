"""The parts of Horovod that are refused, and what to use instead."""

from collections.abc import Sequence
from types import ModuleType
from typing import NoReturn

from tfdist.horovod.errors import RefusedImportError, RefusedNameError

_ADVICE = {
    "elastic": "Use `tfdist.distribute()` under `tfdist run --min-np`, which needs no state object",
    "Adasum": "Use `Average`, for large batches with `tfdist.optimizers.LARS`",
    "ProcessSet add_process_set remove_process_set process_set process_set_included_op "
    "process_sets comm": (
        "Every collective includes all ranks. To split a model, use tfdist.pipeline"
    ),
    "PartialDistributedGradientTape": "Call `register_local_source` of `DistributedGradientTape`",
    "PartialDistributedOptimizer": "Call `register_local_var` of `DistributedOptimizer`",
    "BroadcastGlobalVariablesHook broadcast_global_variables": (
        "Use `broadcast_variables` or `BroadcastGlobalVariablesCallback`"
    ),
    "alltoall": "Use `allgather`, and slice its result",
    "grouped_allgather": "Call `allgather` for each tensor",
    "reducescatter grouped_reducescatter": "Use `allreduce`, and slice its result",
    "start_timeline stop_timeline": "Use `tf.profiler`",
    "gradient_aggregation gradient_aggregation_eager LocalGradientAggregationHelper": (
        "Pass `backward_passes_per_step` to `DistributedOptimizer`"
    ),
    "data": "Use `tf.data`, and `tf.data.experimental.service` to read on other hosts",
    "spark ray": "Start the script's function with `tfdist.run`, Ray Train or Spark's barrier mode",
    "torch mxnet": "It trains with TensorFlow only: use `tfdist.horovod.tensorflow`",
    "gpu_available": 'Use `tf.config.list_physical_devices("GPU")` or `nccl_built`',
    "common util MPI_LIB check_extension check_installed_version check_num_rank_power_of_2 "
    "get_average_backwards_compatibility_fun get_ext_suffix handle_average_backwards_compatibility "
    "is_version_greater_equal_than num_rank_is_power_2 refs_to_vars split_list vars_to_refs": (
        "It belongs to Horovod's implementation: use the names of `tfdist.horovod.tensorflow`"
    ),
}
_INSTEAD = {name: advice for names, advice in _ADVICE.items() for name in names.split()}


def refuse(name: str) -> NoReturn:
    """Raises the error for a name or an argument of Horovod."""
    raise RefusedNameError(_message(name), name=name)


def missing_attribute(name: str) -> list[str]:
    """Serves as the `__getattr__` of a public module."""
    if name == "__path__":
        # `from module import name` drops the error of `__getattr__`. In a package, it then looks
        # for a submodule, and reaches `RefusingFinder`.
        return []
    if name in _INSTEAD:
        refuse(name)
    raise AttributeError(f"tfdist.horovod has no attribute {name!r}")


class RefusingFinder:
    """Explains a failed import of one of Horovod's names. It comes last in `sys.meta_path`."""

    @staticmethod
    def find_spec(
        fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> None:
        """Raises for a name of Horovod that tfdist refuses; returns None for any other name."""
        name = fullname.rpartition(".")[2]
        if fullname.startswith("tfdist.horovod.") and name in _INSTEAD:
            raise RefusedImportError(_message(name), name=name)


def _message(name: str) -> str:
    return f"tfdist.horovod has no `{name}`. {_INSTEAD[name]}."

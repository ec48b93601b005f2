"""Distributed training for Keras: one line in a script that works.

Call `tfdist.distribute()` before creating the model, and launch the script with `tfdist run`. To
read the code, start with `strategy/hierarchical.py` and then `step/runner.py`.
"""

from __future__ import annotations

import importlib
from typing import Any, TYPE_CHECKING

from tfdist._compat.registration import register_lazily
from tfdist._compat.versions import explain_failed_import

if TYPE_CHECKING:
    from tfdist import callbacks as callbacks
    from tfdist import compression as compression
    from tfdist import data as data
    from tfdist import errors as errors
    from tfdist import mixed_precision as mixed_precision
    from tfdist import optimizers as optimizers
    from tfdist import pipeline as pipeline
    from tfdist import sync as sync
    from tfdist.cluster.run_function import run as run
    from tfdist.cluster.topology import Topology as Topology
    from tfdist.errors import RankMismatchError as RankMismatchError
    from tfdist.integration.rank_zero import rank_zero_only as rank_zero_only
    from tfdist.step.global_batch.per_sample import per_sample as per_sample
    from tfdist.strategy import HierarchicalStrategy as HierarchicalStrategy
    from tfdist.strategy.data_parallel import data_parallel as data_parallel
    from tfdist.strategy.distribute import distribute as distribute
else:
    # Imported when first used: TensorFlow takes three seconds, which the command line need not wait
    # for.
    _MODULES = (
        "callbacks",
        "compression",
        "data",
        "errors",
        "mixed_precision",
        "optimizers",
        "pipeline",
        "sync",
    )
    _NAMES = {
        "HierarchicalStrategy": "strategy",
        "RankMismatchError": "errors",
        "Topology": "cluster.topology",
        "data_parallel": "strategy.data_parallel",
        "distribute": "strategy.distribute",
        "per_sample": "step.global_batch.per_sample",
        "rank_zero_only": "integration.rank_zero",
        "run": "cluster.run_function",
    }

    def _import(module: str) -> object:
        try:
            return importlib.import_module(f"tfdist.{module}")
        except Exception as error:
            from tfdist._compat.installation import explain_failed_tensorflow

            explain_failed_tensorflow(error)
            explain_failed_import(error)
            raise

    def __getattr__(name: str) -> Any:
        if name in _MODULES:
            return _import(name)
        if name in _NAMES:
            return getattr(_import(_NAMES[name]), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted([*_MODULES, *_NAMES, "__version__"])


__version__ = "1.4.0"

register_lazily()

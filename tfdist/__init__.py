"""Distributed training for Keras: one line in a script that works.

Call `tfdist.distribute()` before creating the model, and launch the script with `tfdist run`. To
read the code, start with `strategy/hierarchical.py` and then `step/runner.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import lazy_loader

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
    _load, _, _names = lazy_loader.attach(
        __name__,
        "callbacks compression data errors mixed_precision optimizers pipeline sync".split(),
        {
            "cluster.run_function": ["run"],
            "cluster.topology": ["Topology"],
            "errors": ["RankMismatchError"],
            "integration.rank_zero": ["rank_zero_only"],
            "step.global_batch.per_sample": ["per_sample"],
            "strategy": ["HierarchicalStrategy"],
            "strategy.data_parallel": ["data_parallel"],
            "strategy.distribute": ["distribute"],
        },
    )

    def __getattr__(name: str) -> object:
        try:
            return _load(name)
        except Exception as error:
            if name in _names:
                from tfdist._compat.installation import explain_failed_tensorflow

                explain_failed_tensorflow(error)
                explain_failed_import(error)
            raise

    def __dir__() -> list[str]:
        return sorted([*_names, "__version__"])


__version__ = "2.0.0"

register_lazily()

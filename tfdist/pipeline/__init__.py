"""Pipeline parallelism: a model is partitioned into stages, which work on several minibatches at
once.
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tfdist.pipeline.pipeline_model import PipelineModel as PipelineModel
else:
    # Imported when first used: it subclasses Keras, which the schedules and a strategy must not
    # import yet.
    __all__ = ["PipelineModel"]

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return importlib.import_module("tfdist.pipeline.pipeline_model").PipelineModel

    def __dir__() -> list[str]:
        return [*globals(), *__all__]

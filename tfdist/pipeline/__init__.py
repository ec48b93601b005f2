"""Pipeline parallelism: the stages of a model work on several minibatches at once.

Start with `pipeline_model`. When a model is created, `balance` chooses the stage boundaries,
`placement` copies the layers to their devices, and `cut` finds the tensors that cross stages. In
`fit`, `microbatch_runner` (synchronous) or `async_runner` follows a `schedule`. It traces each pass
through `passes`, `stages` and `compiled_stage`, and each update through `stage_update`. If a
pipeline spans ranks, `stage_ranks` tracks which rank holds each variable, and `links` carries
activations and gradients.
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

"""What the analysis reads and records of the step that it runs."""

from __future__ import annotations

from typing import Protocol

from tfdist._compat.keras_version import keras


class StepState(Protocol):
    """Implemented by `tfdist.step.step.Step`, which describes these members."""

    model: keras.Model | None
    averages: bool
    is_prediction: bool
    is_per_replica: bool
    has_static_sizes: bool
    has_read_sizes: bool
    branched: set[int]

    def restart(self) -> None: ...

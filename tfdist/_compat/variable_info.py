"""The attributes that several features attach to variables."""

from collections.abc import Sequence

import tensorflow as tf

from tfdist.attached import Field, Record


class VariableInfo(Record):
    """How a distributed variable relates to others."""

    slot_of = Field[tf.Variable](None)
    """For an optimizer slot, the weight that the slot belongs to; None for any other variable."""
    base = Field[tf.Variable]()
    """For a learning rate that callbacks have scaled, the variable with the unscaled rate."""
    counts_steps = Field[bool](False)
    """Whether it is an optimizer's step counter."""
    is_metric_state = Field[bool](False)
    """Whether a metric of Keras before 3.10 has created it."""
    initialized = Field[bool](False)
    """Whether this copy is known to have a value."""


class StageInfo(Record):
    """Which ranks hold a variable, in a pipeline whose stages are on several ranks."""

    stage_ranks = Field[Sequence[int]]()
    """The ranks within one pipeline whose stages use the variable."""
    owner = Field[int]()
    """The first of `stage_ranks`."""
    order = Field[int]()
    """The variable's index in the model, which is the same on all ranks."""
    holders = Field[tuple[int, ...]]()
    """The global ranks that hold the variable."""
    updaters = Field[tuple[int, ...]]()
    """The `holders` that update the variable."""


class SubstituteInfo(Record):
    """A tensor that a pipeline's stage gives a layer in place of a weight."""

    variable = Field[tf.Variable]()
    """The weight that the tensor stands for."""

"""The attributes that several features attach to variables."""

from collections.abc import Sequence

import tensorflow as tf

from tfdist.attached import Field, Record


class VariableInfo(Record):
    """How a distributed variable relates to others."""

    slot_of = Field[tf.Variable](None)
    """The weight whose optimizer state it is; None for any other variable."""
    base = Field[tf.Variable]()
    """For the learning rate that callbacks have scaled, the variable of the unscaled one."""
    counts_steps = Field[bool](False)
    """Whether it is an optimizer's step counter."""
    is_metric_state = Field[bool](False)
    """Whether a metric of Keras before 3.10 has created it."""
    initialized = Field[bool](False)
    """Whether this copy is known to have a value."""


class StageInfo(Record):
    """Which ranks of a pipeline over ranks have a variable."""

    stage_ranks = Field[Sequence[int]]()
    """The ranks within one pipeline whose stages use it."""
    owner = Field[int]()
    """The first of those."""
    order = Field[int]()
    """Its index in the model, which is the same on all ranks."""
    holders = Field[tuple[int, ...]]()
    """The global ranks that hold it."""
    updaters = Field[tuple[int, ...]]()
    """Those of them that update it."""


class SubstituteInfo(Record):
    """A tensor that a pipeline's stage gives a layer in place of a weight."""

    variable = Field[tf.Variable]()
    """That weight."""

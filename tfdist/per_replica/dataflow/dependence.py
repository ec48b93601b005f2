"""How a replica's tensor relates to the tensor that one process computes from the global batch.

With s the replica's share of the batch, and v its tensor:

```
form       example                  value in one process
SHARED     a weight, a regularizer  v / (factor s^degree)
SAMPLES    per-sample losses        the replicas' v / (factor s^degree), concatenated along `axis`
PARTIAL    a mean or a sum of them  the sum over replicas of v s^(1 - degree) / factor
```

`degree` is the power of the local batch size in a tensor: 0 for a mean, 1 for a sum or a count, -1
after a division by the count.
"""

from __future__ import annotations

import dataclasses
import enum

from tfdist.spmd.program import Value

OVERRIDE = 'pass loss_reduction="mean" or "sum" to the strategy'
"""The remedy that the errors and warnings of the analysis name."""


class Form(enum.Enum):
    """What a tensor is to the samples of a batch."""

    SHARED = "does not depend on the samples"
    SAMPLES = "has a batch axis"
    PARTIAL = "a sum or mean over the replica's samples"
    MAXIMUM = "the largest over the replica's samples"
    MINIMUM = "the smallest over the replica's samples"
    SIZE = "integers of a shape that has the local batch size"


REDUCED = (Form.PARTIAL, Form.MAXIMUM, Form.MINIMUM)


@dataclasses.dataclass(frozen=True)
class Dependence:
    """How one tensor depends on the batch; see the module.

    Attributes:
        form: Its form.
        degree: The power of the local batch size in it.
        factor: The multiple of `num_replicas_in_sync`, or of its inverse, in it.
        axis: The batch axis, for `SAMPLES`.
        degrees: The degree of each element, for `SIZE`; NaN for one that is no power of the batch
            size.
        is_regular: Whether the batch axis is proportional to the number of samples, unlike after
            `tf.boolean_mask`.
        assumption: What `axis` rests on; empty if rules show it.
        symbolic: What the rules have inferred of its shape or, if it is a shape, of its elements.
        is_constant: Whether it is made of Python numbers alone.
        is_zero: Whether it is a constant zero, which has any degree.
        is_state: Whether it is the value of a variable.
        is_random: Whether it is made of random numbers, of which each replica draws its own.
        constants: The Python numbers that multiply each of its terms, or None if some term has
            none. Such a number may hide the number of replicas, or the local batch size.
        summed: How many elements were added up, if that is known.
        warning: Why the form is an assumption; empty if it is not.
    """

    form: Form = Form.SHARED
    degree: float = 0
    factor: float = 1
    axis: int = 0
    degrees: tuple[float, ...] = ()
    is_regular: bool = True
    assumption: str = ""
    symbolic: Value | None = dataclasses.field(default=None, compare=False)
    is_constant: bool = False
    is_zero: bool = False
    is_state: bool = False
    is_random: bool = False
    constants: frozenset[float] | None = None
    summed: int | None = None
    warning: str = ""

    def but(self, **changes: object) -> Dependence:
        """A copy with some attributes changed."""
        # `dataclasses.replace` is several times slower, and eager steps copy for each operation.
        copy = object.__new__(Dependence)
        vars(copy).update(vars(self), **changes)
        return copy

    @property
    def scale(self) -> tuple[float, float]:
        """Degree and factor.

        A sum that is divided by the number of replicas keeps the division: it is part of the batch
        size.
        """
        is_divided_sum = self.form is Form.PARTIAL and self.degree >= 1 and self.factor < 1
        return self.degree, 1 if is_divided_sum else round(self.factor, 9)

    @property
    def is_invariant(self) -> bool:
        """Whether it depends neither on the samples nor on their number."""
        return self.form is Form.SHARED and not self.degree

    def as_term(self) -> Dependence:
        """What the sum of all its elements is, which is what a tape differentiates."""
        if self.form is Form.SAMPLES:
            return self.but(form=Form.PARTIAL, degree=self.degree + 1)
        return self

    def describe(self) -> str:
        """A loss of this kind, in words."""
        degree, factor = self.scale
        kind = {0: "a mean over the samples", 1: "a sum over the samples"}.get(
            int(degree), "a power of the batch size"
        )
        return kind + ("" if factor == 1 else ", scaled by the number of replicas")


def unknown(reason: str) -> Dependence:
    """A value that cannot be followed, and is assumed to be a mean over the samples."""
    return Dependence(Form.PARTIAL, warning=reason)

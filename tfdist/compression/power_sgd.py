"""PowerSGD: low-rank compression of gradients."""

import dataclasses
import math
from collections.abc import Sequence

from tfdist.arguments import check_number


@dataclasses.dataclass(frozen=True)
class PowerSGD:
    """Low-rank gradient compression with error feedback.

    Instead of a gradient matrix, ranks send its products with r direction vectors. Below, M' is the
    transpose of M.

    ```
    each rank   M = g + e                       g: its gradient (n x m)       e: its residual
                Q = orthogonalise(Q)            m x r, from the step before;
                                                at first random, the same on all ranks
    all         P = orthogonalise(sum of M Q)   n x r
                Q = sum of M' P                 m x r
                take P Q' for the sum           of all M, approximated in r directions
    each rank   e = M - P P' M
    ```

    Two all-reduces, of r (n + m) values in total, replace one all-reduce of n m values. Vectors and
    small matrices are sent uncompressed, in the first all-reduce. A convolution kernel is treated
    as a matrix with a column for each filter.

    Args:
        rank: r, 1 or more. Defaults to 2.
        start_step: The first step whose gradients are compressed. Defaults to 0.
        warm_start: Whether Q is reused from the previous step, instead of drawn at random. Defaults
            to `True`.
        error_feedback: Whether the residual e is added to the next gradient, instead of dropped.
            Defaults to `True`.
        min_ratio: A matrix is compressed only if that makes it at least this many times smaller; 1
            or more. Defaults to 2.

    Raises:
        InvalidArgumentError: If a number is outside its range.

    Example:
        >>> strategy = tfdist.HierarchicalStrategy(compression=tfdist.compression.PowerSGD(rank=4))

    Reference:
        Vogels et al. 2019, arXiv 1905.13727, algorithms 1 and 2. There Q is not orthogonalised
        before it is used again, and its length grows like the square of the gradient's. PyTorch's
        hook begins after 1,000 steps, and has rank 1.
    """

    rank: int = 2
    start_step: int = 0
    warm_start: bool = True
    error_feedback: bool = True
    min_ratio: float = 2.0

    def __post_init__(self) -> None:
        check_number("rank", self.rank, lambda r: r >= 1 and r == int(r), "an integer of 1 or more")
        check_number(
            "start_step",
            self.start_step,
            lambda n: n >= 0 and n == int(n),
            "a number of steps, 0 or more",
        )
        check_number("min_ratio", self.min_ratio, lambda ratio: ratio >= 1, "a number of 1 or more")

    def matrix_shape(self, shape: Sequence[int]) -> tuple[int, int] | None:
        """Returns the matrix shape in which a gradient is compressed; None if it is sent whole.

        Example:
            >>> PowerSGD(rank=2).matrix_shape([3, 3, 64, 128]), PowerSGD(rank=2).matrix_shape([128])
            ((576, 128), None)
        """
        rows = math.prod(shape[:-1])
        columns = shape[-1] if len(shape) > 1 else 1
        fits = rows * columns >= self.min_ratio * self.rank * (rows + columns)
        if fits and self.rank <= min(rows, columns):
            return (rows, columns)
        return None

    def get_config(self) -> dict[str, object]:
        """Returns the settings, which must be equal on all ranks."""
        return dataclasses.asdict(self)

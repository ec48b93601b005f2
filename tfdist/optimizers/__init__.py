"""Optimizers for large batches and slow networks, one public class per file.

`LARS` and `RMSpropToSGD` are update rules for all-reduced gradients; start with `lars`. `Blend`,
`GlobalClip`, `GradientAccumulation` and `KFAC` wrap other optimizers. `DGC` exchanges gradients
itself, through `dgc_step`, `residuals` and `selection`. The base classes are in
`tfdist.integration.optimizers`.
"""

from tfdist.optimizers.blend import Blend as Blend
from tfdist.optimizers.dgc import DGC as DGC
from tfdist.optimizers.global_clip import GlobalClip as GlobalClip
from tfdist.optimizers.gradient_accumulation import GradientAccumulation as GradientAccumulation
from tfdist.optimizers.kfac import KFAC as KFAC
from tfdist.optimizers.lars import LARS as LARS
from tfdist.optimizers.rmsprop_to_sgd import RMSpropToSGD as RMSpropToSGD

"""A K-FAC optimizer, and a reference pipeline that preconditions its gradients."""

import numpy as np

from tests.support.optimizers.kfac import reference
from tests.support.pipeline.microbatches import Accumulating
from tfdist.optimizers import KFAC

DAMPING = 0.3
KL_CLIP = 0.003


def kfac():
    return KFAC(
        0.1, damping=DAMPING, factor_update_steps=2, inverse_update_steps=2, kl_clip=KL_CLIP
    )


class Preconditioned(Accumulating):
    """Each stage has one layer, and a batch two micro-batches."""

    def __init__(self, stages, schedule):
        super().__init__(stages, schedule, 2)
        self.calls = [[] for _ in range(stages)]

    def backward(self, k, i):
        (inputs, outputs), _ = self.activations[k, i]
        self.calls[k].append(
            (
                reference.with_one(inputs),
                len(inputs) * self.back[i] * (1 if self.is_last(k, 0) else 1 - outputs**2),
            )
        )
        super().backward(k, i)

    def update(self, k, i, gradients):
        self.pending[k].append(np.vstack(gradients))
        if len(self.pending[k]) == 2:
            gradient = np.mean(self.pending[k], 0)
            self.pending[k] = []
            a, g = map(
                np.concatenate,
                zip(*(call for n, call in enumerate(self.calls[k]) if n % 4 < 2), strict=True),
            )
            ((left, right),) = reference.inverses([reference.factors(a, g, len(a))], DAMPING)
            change = left @ gradient @ right
            change *= min(
                1, np.sqrt(KL_CLIP / self.stages / (self.rate**2 * (change * gradient).sum()))
            )
            super(Accumulating, self).update(k, i, [change[:-1], change[-1]])

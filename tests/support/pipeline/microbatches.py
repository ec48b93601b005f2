"""Reference pipelines that accumulate micro-batches, with SGD or Adam."""

import keras
import numpy as np

from tests.support.pipeline.pipeline_model import compiled
from tests.support.pipeline.prediction import Reference, tanh_chain
from tfdist._compat.keras_version import KERAS_3
from tfdist.pipeline import PipelineModel


class Accumulating(Reference):
    """Each stage updates after `count` backward passes, across epochs too, and then averages its
    weights.
    """

    def __init__(self, stages, schedule, count):
        super().__init__(tanh_chain(stages).get_weights(), stages, schedule)
        self.count = count
        self.pending = [[] for _ in range(stages)]
        self.averages = [None] * stages if KERAS_3 else list(self.w)

    def steps(self, k, i, staleness):
        earlier = sum(stage == k and number < i for stage, number in self.activations)
        return (len(self.pending[k]) + earlier) // self.count

    def update(self, k, i, gradients):
        self.pending[k].append(gradients)
        if len(self.pending[k]) == self.count:
            super().update(
                k,
                i,
                [np.mean(accumulated, 0) for accumulated in zip(*self.pending[k], strict=True)],
            )
            self.averages[k] = [
                (old + new) / 2
                for old, new in zip(self.averages[k] or self.w[k], self.w[k], strict=True)
            ]
            self.pending[k] = []

    def trained(self, data, microbatch, *, averaged=False):
        for _ in range(2):
            self.train(*data, microbatch)
        return [w for stage in (self.averages if averaged else self.w) for w in stage]


def sgd(**options):
    return keras.optimizers.SGD(0.1, momentum=0.9, **options)


def pipeline(stages, schedule, count, optimizer, **options):
    model = PipelineModel(
        tanh_chain(stages),
        ["CPU:0"] * stages,
        schedule,
        balance=[1] * stages,
        async_microbatches=count,
    )
    return compiled(model, optimizer, **options)


class Adam(Reference):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.gradients = [[] for _ in self.w]

    def update(self, k, i, gradients):
        self.gradients[k].insert(0, gradients)
        for n, past in enumerate(zip(*self.gradients[k], strict=True)):
            first = sum(0.1 * 0.9**age * gradient for age, gradient in enumerate(past))
            second = sum(0.01 * 0.99**age * gradient**2 for age, gradient in enumerate(past))
            self.v[k][n] = (
                -0.01
                * (1 - 0.99 ** len(past)) ** 0.5
                / (1 - 0.9 ** len(past))
                * first
                / (second**0.5 + 1e-4)
            )
        self.w[k] = [w + v for w, v in zip(self.w[k], self.v[k], strict=True)]


class AccumulatingAdam(Accumulating, Adam):
    """Adam's updates in place of SGD's."""

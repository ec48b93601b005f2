"""A chain of tanh layers, and a reference implementation of its pipeline."""

import keras
import numpy as np

from tests.support.training import dense
from tfdist.pipeline.schedule import count_staleness, FORWARD, one_forward_one_backward

L2 = 0.01


class Reference:
    """A pipeline of layers tanh(x W + b), the last one linear, under the mean squared error and L2,
    clock by clock.
    """

    def __init__(self, weights, stages, schedule, rate=0.1, momentum=0.9):
        self.stages = stages
        self.schedule = schedule
        self.rate = rate
        self.momentum = momentum
        count = len(weights) // stages
        self.w = [[w.copy() for w in weights[k * count : (k + 1) * count]] for k in range(stages)]
        self.v = [[np.zeros_like(w) for w in stage] for stage in self.w]
        self.s = count_staleness(one_forward_one_backward, stages)

    def train(self, x, y, batch):
        """One epoch."""
        self.moving = {}
        self.activations = {}
        self.back = {}
        for slot in one_forward_one_backward(self.stages, len(x) // batch):
            samples = slice(slot.minibatch * batch, (slot.minibatch + 1) * batch)
            if slot.direction == FORWARD:
                self.forward(slot.stage, slot.minibatch, x[samples], y[samples])
            else:
                self.backward(slot.stage, slot.minibatch)

    def steps(self, k, i, staleness):
        return staleness[k]

    def weights(self, k, steps):
        return [
            w + (steps * v if self.schedule == "spectrain" else 0)
            for w, v in zip(self.w[k], self.v[k], strict=True)
        ]

    def is_last(self, k, n):
        return k == self.stages - 1 and 2 * (n + 1) == len(self.w[k])

    def forward(self, k, i, x, y):
        weights = self.weights(k, self.steps(k, i, self.s.forward))
        ends = [self.moving.pop(i) if k else x]
        for n, (kernel, bias) in enumerate(zip(weights[::2], weights[1::2], strict=True)):
            end = ends[-1] @ kernel + bias
            ends.append(end if self.is_last(k, n) else np.tanh(end))
        self.activations[k, i] = ends, weights
        self.moving[i] = ends[-1]
        if k == self.stages - 1:
            self.back[i] = 2 * (ends[-1] - y) / y.size

    def backward(self, k, i):
        ends, stashed = self.activations.pop((k, i))
        weights = (
            stashed
            if self.schedule == "stash"
            else self.weights(k, self.steps(k, i, self.s.backward))
        )
        back = self.back.pop(i)
        gradients = []
        for n in reversed(range(len(ends) - 1)):
            back = back if self.is_last(k, n) else back * (1 - ends[n + 1] ** 2)
            of_l2 = 0 if self.is_last(k, n) else 2 * L2 * weights[2 * n]
            gradients = [ends[n].T @ back + of_l2, back.sum(0), *gradients]
            back = back @ weights[2 * n].T
        self.back[i] = back
        self.update(k, i, gradients)

    def update(self, k, i, gradients):
        self.v[k] = [
            self.momentum * v - self.rate * g for v, g in zip(self.v[k], gradients, strict=True)
        ]
        self.w[k] = [w + v for w, v in zip(self.w[k], self.v[k], strict=True)]


def tanh_chain(layers):
    options = {"activation": "tanh", "kernel_regularizer": keras.regularizers.L2(L2)}
    return keras.Sequential(
        [keras.Input((6,)), *(dense(6, seed, **options) for seed in range(layers - 1)), dense(1, 9)]
    )

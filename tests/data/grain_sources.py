"""What grain's worker processes import: no TensorFlow."""

import grain
import numpy as np


class Numbers:
    """Samples that are numbers, and the list of those that were fetched."""

    def __init__(self, count):
        self.count = count
        self.fetched = []

    def __len__(self):
        return self.count

    def __getitem__(self, number):
        self.fetched.append(int(number))
        return np.int64(number)


class Double(grain.transforms.Map):
    def map(self, number):
        return 2 * number


class WithNoise(grain.transforms.RandomMap):
    def random_map(self, number, rng):
        return rng.normal(size=3).astype("float32"), number

"""Zero-padded token sequences for tests of masks."""

import numpy as np


def padded():
    rng = np.random.default_rng(0)
    tokens = rng.integers(1, 9, (16, 5)) * (np.arange(5) < rng.integers(1, 5, (16, 1)))
    return tokens.astype("int32"), rng.normal(size=(16, 1)).astype("float32")

"""K-FAC in NumPy, written from the papers."""

import itertools

import numpy as np


def changes(groups, samples, rate, damping, kl_clip):
    """What one step takes from the weights of each group of channels, given `a` and `g` of all its
    locations.
    """
    gradients = [a.T @ g / samples for a, g in groups]
    preconditioned = [
        a @ gradient @ g
        for gradient, (a, g) in zip(
            gradients,
            inverses([factors(*group, samples) for group in groups], damping),
            strict=True,
        )
    ]
    agreement = sum(
        (change * gradient).sum()
        for change, gradient in zip(preconditioned, gradients, strict=True)
    )
    return [
        rate * min(1, np.sqrt(kl_clip / (rate**2 * abs(agreement)))) * change
        for change in preconditioned
    ]


def factors(a, g, samples):
    """`a` and `g` of all locations, for per-sample losses: A is summed over the locations of a
    sample, G is their mean.
    """
    return a.T @ a / samples, g.T @ g / len(g)


def inverses(groups, damping):
    """Of the factors of each group; all of them share the damping in the same way."""
    pi = np.sqrt(
        np.mean([a.diagonal() for a, _ in groups]) / np.mean([g.diagonal() for _, g in groups])
    )
    parts = pi * np.sqrt(damping), np.sqrt(damping) / pi
    return [
        [np.linalg.inv(f + part * np.eye(len(f))) for f, part in zip(pair, parts, strict=True)]
        for pair in groups
    ]


def with_one(a):
    return np.concatenate([a, np.ones((len(a), 1))], 1)


def patches(images, size, strides, dilation, padding):
    """The patch around each location of each image, as rows; zeros stand outside of an image."""
    reach = [(k - 1) * d + 1 for k, d in zip(size, dilation, strict=True)]
    shape = images.shape[1:3]
    if padding == "same":
        locations = [-(-n // s) for n, s in zip(shape, strides, strict=True)]
        missing = [
            max(0, (p - 1) * s + r - n)
            for p, s, r, n in zip(locations, strides, reach, shape, strict=True)
        ]
    else:
        locations = [(n - r) // s + 1 for n, r, s in zip(shape, reach, strides, strict=True)]
        missing = [0, 0]
    images = np.pad(images, [(0, 0), *((m // 2, m - m // 2) for m in missing), (0, 0)])
    windows = []
    for image, row, column in itertools.product(images, range(locations[0]), range(locations[1])):
        top = row * strides[0]
        left = column * strides[1]
        windows.append(
            image[top : top + reach[0] : dilation[0], left : left + reach[1] : dilation[1]].ravel()
        )
    return np.array(windows)

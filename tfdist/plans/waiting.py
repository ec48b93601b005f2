"""A simulation of step times with stragglers."""

import math

import numpy as np

_STEPS = 240
BACKWARD = 2 / 3  # the backward pass's share of a step, with which the all-reduce can overlap


def mean_step_s(
    ranks: int,
    step_s: float,
    spread_s: float,
    reduce_s: float,
    *,
    every_steps: int = 1,
    staleness: int = 0,
) -> float:
    """Returns the mean time of a few hundred simulated steps of ranks that wait for each other.

    ```
    rank k starts step t    after its step t - 1, and after any all-reduce of step t - 1 - s
    an all-reduce ends      c after the slowest rank's step;
                            with s = 0 and H = 1 it overlaps with the backward pass

    c: reduce_s
    H: every_steps, the steps between exchanges
    s: staleness, the steps until a result is applied
    ```

    `step_s` is the mean compute time of a step, and `spread_s` its standard deviation over steps
    and ranks.

    Example:
        >>> round(mean_step_s(4, step_s=0.1, spread_s=0, reduce_s=0.4, every_steps=8), 3)
        0.15
    """
    overlap_s = BACKWARD * step_s if every_steps == 1 and staleness == 0 else 0.0
    steps = every_steps * math.ceil(_STEPS / every_steps)  # whole rounds
    times = np.random.default_rng(0).normal(step_s, spread_s, (steps, ranks)).clip(step_s / 10)
    done = np.zeros(ranks)
    arrived = [0.0] * (staleness + 1)
    for step, step_times in enumerate(times, 1):
        done = np.maximum(done, arrived[-1 - staleness]) + step_times
        if step % every_steps == 0:
            start_s = max(done.max() - overlap_s, arrived[-1])
            arrived.append(max(done.max(), start_s + reduce_s))
        else:
            arrived.append(arrived[-1])
    return float(max(done.max(), arrived[-1] if staleness == 0 else 0.0)) / steps

"""Dense models and job options for tests of memory estimates."""

from tfdist.plans.memory import (
    estimate_options,
    Layer,
    Size,
    Training,
    Weight,
)


def dense(layers, width):
    first, *others = (
        Layer([Weight((width, width)), Weight((width,))], [Size(4 * width)]) for _ in range(layers)
    )
    return [Layer(first.weights, first.saved * 2, sample_bytes=8 * width), *others]


def options(layers, batch_size=8, slots=2, hosts=1, ranks_per_host=4):
    return {
        option.write: option
        for option in estimate_options(Training(layers, batch_size, slots, hosts, ranks_per_host))
    }

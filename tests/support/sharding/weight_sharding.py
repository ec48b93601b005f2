"""Data, checks and a record of traced collectives for weight sharding."""

import collections
import contextlib
from unittest import mock

import numpy as np

import tfdist
from tests.support.references import plain_reference
from tests.support.training import assert_same_training, some_data, train
from tfdist.sharding.weights.collectives import ShardCollectives

_random = np.random.default_rng(0)
TARGETS = _random.normal(size=(17, 1)).astype("float32")
FIT = {"batch_size": 8, "epochs": 2}  # the last batch leaves ranks without samples


def sharding(**options):
    return tfdist.HierarchicalStrategy(**{"shard_weights": True, "fusion_bytes": 0, **options})


@contextlib.contextmanager
def traced_messages():
    """The layouts of the tensors of each kind of collective."""
    layouts = collections.defaultdict(list)

    def spy(name):
        def record(self, first, *args, original=getattr(ShardCollectives, name)):  # noqa: B008
            layouts[name].append(args[0][:2] if args else len(first))
            layouts["order"].append(name)
            return original(self, first, *args)

        return record

    names = ("all_gather", "reduce_scatter", "look_up", "all_gather_numbers")
    with mock.patch.multiple(ShardCollectives, **{name: spy(name) for name in names}):
        yield layouts


def check(
    strategy,
    build,
    optimizer,
    data=None,
    tolerance=1e-5,
    fit=FIT,
    reference=plain_reference,
    **arguments,
):
    arguments = {name: lambda value=value: value for name, value in arguments.items()}
    with traced_messages() as messages:
        results = train(
            strategy,
            build,
            data or some_data(17),
            fit=fit,
            reference=reference,
            optimizer=optimizer,
            loss=lambda: "mse",
            **arguments,
        )
    assert_same_training(results, tolerance)
    return results[0][0], messages

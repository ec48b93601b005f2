"""PyTorch's data is shuffled alike on all ranks, and in a resumed run."""

import functools
import importlib.util
import sys
import time

import keras
import numpy as np
import pytest

import tfdist
from tests.support.callbacks.interruptions import (
    assert_same_result,
    Interrupt,
    KERAS_3,
    Script,
    X,
    Y,
)
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.training import assert_equal_on_all_ranks
from tfdist.callbacks import CheckpointAndResume
from tfdist.errors import UnsupportedError
from tfdist.sync import FederatedAveraging, LocalSGD

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not KERAS_3 or not importlib.util.find_spec("torch"),
        reason="needs torch, and Keras 3, which takes its DataLoader",
    ),
]
# Plain Keras reads ahead, so its own result depends on timing if a pass is read in part.
COMPARED_WITH_KERAS = ("default", "own generator", "batch sampler", "set_epoch", "workers")


class Augmented:
    """Samples with noise from the global generators of PyTorch and NumPy."""

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        import torch

        return torch.from_numpy(X[index]) + 0.1 * torch.rand(3) * np.random.rand(), Y[index]


def loaders(case, seed):
    """Returns the arguments of `fit`, with all of PyTorch's generators seeded."""
    import torch
    from torch.utils import data

    torch.manual_seed(seed)
    generator = torch.Generator().manual_seed(seed + 100)
    samples = Augmented()
    weighted = data.WeightedRandomSampler([1.0] * len(X), len(X), generator=generator)
    shuffled = {"batch_size": 4, "shuffle": True}
    options = {
        "own generator": {**shuffled, "generator": generator},
        "batch sampler": {"batch_sampler": data.BatchSampler(weighted, 4, drop_last=False)},
        "set_epoch": {"batch_size": 4, "sampler": data.DistributedSampler(samples, 1, 0)},
        "workers": {**shuffled, "num_workers": 1},
    }
    arguments = {"x": data.DataLoader(samples, **options.get(case, shuffled)), "shuffle": False}
    if case in ("default", "in part"):
        arguments["validation_data"] = data.DataLoader(samples, **shuffled)
    if case == "in part":
        arguments |= {"steps_per_epoch": 2, "validation_steps": 1}
    return arguments


def plain_results():
    script = Script(keras.optimizers.SGD(0.05))
    return {
        case: script.start(functools.partial(loaders, case, 0), []) for case in COMPARED_WITH_KERAS
    }


@on_ranks(Layout(2, 1, "mpi"))
def test_torch_loaders_train_and_resume_as_in_one_process():
    plain = plain_reference("torch loaders", plain_results)
    strategy = tfdist.distribute()
    script = Script(keras.optimizers.SGD(0.05))
    interruptions = [("stop", 0, 0), ("crash", 1, 0), ("preemption", 2, 1), ("crash", 3, 2)]
    for case in ("in part", *COMPARED_WITH_KERAS):
        data = functools.partial(loaders, case, strategy.rank)
        expected = script.start(data, [])
        if case in plain:
            assert_same_result(expected, plain[case], f"{case}, undisturbed", tolerance=1e-5)

        checkpoint = CheckpointAndResume(case, every_steps=1)
        for interruption in interruptions:
            script.start(data, [checkpoint, Interrupt(*interruption)])
            # An unseeded script starts from other states each time.
            data = functools.partial(loaders, case, 7 + strategy.rank)
        assert_same_result(script.start(data, [checkpoint]), expected, case)


def check_split_is_shared(importing_rank):
    """Imports torch before the strategy on one rank, and after it on the other."""
    from mpi4py import MPI

    assert "torch" not in sys.modules
    if MPI.COMM_WORLD.rank == importing_rank:
        importlib.import_module("torch").seed()
    strategy = tfdist.distribute()
    assert ("torch" in sys.modules) == (strategy.rank == importing_rank)
    from torch.utils.data import random_split

    training, _ = random_split(range(100), [50, 50])
    assert_equal_on_all_ranks(strategy, [np.array(training.indices, "float32")])
    return strategy


@on_ranks(Layout(2, 1, "mpi"))
def test_torch_imported_first_by_the_chief():
    check_split_is_shared(importing_rank=0)


@on_ranks(Layout(2, 1, "mpi"))
def test_torch_imported_late_and_used_by_one_rank():
    strategy = check_split_is_shared(importing_rank=1)
    import torch
    from torch.utils.data import DataLoader, DistributedSampler

    script = Script(keras.optimizers.SGD(0.05))
    data = functools.partial(loaders, "default", 0)
    draw = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: torch.rand(strategy.rank))
    assert_same_result(script.start(data, [draw], 2), script.start(data, [], 2))

    sampler = DistributedSampler(Augmented(), 2, strategy.rank)
    with refused(UnsupportedError, num_replicas=2):
        script.model.fit(DataLoader(Augmented(), 4, sampler=sampler))
    tfdist.distribute(sync=LocalSGD(2))  # with which every rank reads
    model = Script(keras.optimizers.SGD(0.05)).model
    with refused(UnsupportedError, in_order=False):
        model.fit(DataLoader(Augmented(), 4, num_workers=2, in_order=False))


def loader_of_half(half):
    """Returns a loader of the samples `X[half::2]`."""
    from torch.utils.data import DataLoader, DistributedSampler

    samples = list(zip(X, Y, strict=True))
    return DataLoader(samples, 4, sampler=DistributedSampler(samples, 2, half, shuffle=False))


@on_ranks(Layout(2, 1, "mpi"))
def test_torch_samplers_that_lose_no_samples():
    options = {"epochs": 2, "shuffle": False, "verbose": 0}
    for sync in (None, FederatedAveraging()):
        strategy = tfdist.HierarchicalStrategy(sync=sync)
        half = 1 if sync is None else strategy.rank
        with strategy.scope():
            expected = Script(keras.optimizers.SGD(0.05)).model
            model = Script(keras.optimizers.SGD(0.05)).model
        expected.fit(X[half::2], Y[half::2], batch_size=4, **options)
        model.fit(loader_of_half(half), **options)
        np.testing.assert_allclose(model.get_weights()[0], expected.get_weights()[0], atol=1e-6)

    # Validation leaves each client its own generators.
    seed = keras.callbacks.LambdaCallback(on_epoch_begin=lambda *_: np.random.seed(half))
    model.fit(loader_of_half(half), validation_data=loader_of_half(0), callbacks=[seed], **options)
    assert np.random.rand() == np.random.RandomState(half).rand()

    for method in (model.evaluate, model.predict):
        np.random.seed(half)
        method(loader_of_half(0), verbose=0)
        assert np.random.rand() == np.random.RandomState(half).rand()


@on_ranks(Layout(2, 1, "tensorflow", most=2))
def test_an_elastic_job_refuses_torch_generators_that_differ():
    strategy = tfdist.distribute()
    model = Script(keras.optimizers.SGD(0.05)).model
    loader = loaders("own generator", strategy.rank)["x"]
    with refused(UnsupportedError, ranks=[1]):
        model.fit(loader, shuffle=False, verbose=0)


def train_on_shuffled_tensors(*callbacks):
    import torch

    torch.manual_seed(0)
    samples = torch.utils.data.TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))
    loader = torch.utils.data.DataLoader(samples, batch_size=2, shuffle=True)
    model = Script(keras.optimizers.SGD(0.05)).model
    model.fit(loader, epochs=30, shuffle=False, verbose=0, callbacks=list(callbacks))
    return model.get_weights()[0]


@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_a_worker_joins_a_pass_over_a_torch_loader():
    expected = plain_reference("joining a torch loader", train_on_shuffled_tensors)
    strategy = tfdist.distribute()

    def wait_for_worker(batch, logs):
        if strategy.size == 1:
            time.sleep(0.3)

    if strategy.extended.group.is_joining:
        time.sleep(5)  # until the job is past its first epoch
    waiting = keras.callbacks.LambdaCallback(on_train_batch_end=wait_for_worker)
    np.testing.assert_allclose(train_on_shuffled_tensors(waiting), expected, atol=1e-5)
    assert strategy.size == 2

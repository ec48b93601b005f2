"""Examples in docstrings run."""

import doctest
import importlib
import pathlib

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist

ROOT = pathlib.Path(__file__).parent.parent
FILES = [
    path.relative_to(ROOT)
    for folder in ("tfdist", "callbacks")
    for path in sorted((ROOT / folder).rglob("*.py"))
]
MODULES = [
    "tfdist." + ".".join(path.with_suffix("").parts).removeprefix("tfdist.")
    for path in FILES
    if ">>>" in (ROOT / path).read_text()
]


def test_examples_are_found():
    assert {
        "tfdist.strategy.hierarchical",
        "tfdist.optimizers.lars",
        "tfdist.callbacks.step_time",
    } <= set(MODULES)


@pytest.mark.slow(
    except_for=[
        "tfdist.callbacks._parts.report.prometheus",
        "tfdist.callbacks.gradient_noise",
        "tfdist.callbacks.optimizer_handover",
        "tfdist.cluster.outcome",
        "tfdist.cluster.settings",
        "tfdist.compression.power_sgd",
        "tfdist.plans.assignment",
        "tfdist.plans.buckets",
        "tfdist.plans.fragments",
        "tfdist.plans.samples",
        "tfdist.step.global_batch.per_sample",
        "tfdist.strategy.hierarchical",
        "tfdist.sync.federated_averaging",
        "tfdist.sync.local_sgd",
    ]
)
@pytest.mark.parametrize("name", MODULES)
def test_examples(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # some examples write files
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    extra = {
        "keras": keras,
        "np": np,
        "tf": tf,
        "tfdist": tfdist,
        "model": model,
        "x": np.ones((8, 1)),
        "y": np.ones((8, 1)),
    }
    results = doctest.testmod(importlib.import_module(name), extraglobs=extra)
    assert results.attempted > 0
    assert results.failed == 0

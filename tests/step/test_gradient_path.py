"""A gradient only moves down the import layers, from the optimizer to the backend."""

import configparser
import pathlib
import sys
import threading
import traceback

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks, ROOT

PACKAGE = pathlib.Path(tfdist.__file__).parent


def modules_of(stack):
    paths = [pathlib.Path(summary.filename) for summary in stack]
    return [
        ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
        for path in paths
        if PACKAGE in path.parents
    ]


def layer_of(module):
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    layers = setup["importlinter:contract:one-way"]["layers"].strip().splitlines()
    return next(
        index
        for index, layer in enumerate(layers)
        if ".".join(module.split(".")[:2]) in layer.split(" | ")
    )


@pytest.mark.slow
@on_ranks(Layout(2, launcher="mpi"))
def test_a_gradient_never_returns_to_a_higher_layer():
    tfdist.distribute()
    paths = set()

    def watch(frame, event, _):
        if event != "call" or frame.f_code.co_name != "numpy_function":
            return
        stack = traceback.extract_stack(frame)
        entry = next(
            (index for index, summary in enumerate(stack) if summary.name == "exchange"), None
        )
        if entry is not None:
            # The replica waits in a thread of its own, inside the optimizer.
            waiting = [
                modules_of(traceback.extract_stack(top_frame))
                for thread, top_frame in sys._current_frames().items()
                if thread != threading.get_ident()
            ]
            hooks = [
                name
                for names in waiting
                for name in names
                if name.startswith("tfdist.integration.optimizers")
            ]
            paths.add(tuple(dict.fromkeys(hooks + modules_of(stack[entry - 1 :]))))

    for width in (4, 400):  # one small message, and a bucket
        model = keras.Sequential([keras.Input((width,)), keras.layers.Dense(width)])
        model.compile("sgd", "mse")
        sys.setprofile(watch)
        try:
            model.fit(np.ones((4, width)), np.ones((4, width)), verbose=0)
        finally:
            sys.setprofile(None)

    assert {path[-1] for path in paths} >= {
        "tfdist.comm.backends.p2p.backend",
        "tfdist.comm.reducers.packing",
    }
    for path in paths:
        layers = list(map(layer_of, path))
        assert layers == sorted(layers), path

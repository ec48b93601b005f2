"""Random programs resume at a random step in a new job, half of them on another number of ranks.

Each ends as its uninterrupted run does, or is refused by name. `make soak KIND=resume` draws 500.
"""

import json
import os
import pathlib
import random

import numpy as np
import pytest

import tfdist
from tests.support.callbacks.checkpoint_and_resume import unsaved
from tests.support.harness import Layout, run_on_ranks
from tests.support.step.random_extensions import built, drawn, MAX_REFUSED, X, Y
from tfdist.callbacks import CheckpointAndResume
from tfdist.errors import UnsupportedError
from tfdist.state.checkpoint_file import committed

COUNT = int(os.environ.get("TFDIST_TEST_PROGRAMS", "8"))
SEED = int(os.environ.get("TFDIST_TEST_SEED", "0"))


def train(strategy, program, folder):
    """Trains two epochs of shuffled arrays, without a seed, and keeps a checkpoint of each step."""
    with strategy.scope():
        model, behaviors = built(program)
    checkpoint = CheckpointAndResume(folder, keep=99, every_steps=1)
    steps = []
    counter = unsaved(on_train_batch_end=lambda batch, logs: steps.append(batch))
    x, y = X[: program.samples], Y[: program.samples]
    history = model.fit(x, y, program.batch_size, 2, verbose=0, callbacks=[checkpoint, counter])
    state = [variable.numpy() for one in behaviors for variable in (one.count, one.value)]
    logs = [history.history[key] for key in sorted(history.history)]
    values = np.concatenate([np.ravel(one) for one in (*model.get_weights(), *logs, *state)])
    return {"values": values.tolist(), "steps": len(steps)}


def job():
    strategy = tfdist.HierarchicalStrategy()
    folder = pathlib.Path(os.environ["FOLDER"])
    programs = drawn(SEED, COUNT)
    results = {}
    for number in json.loads((folder / "numbers.json").read_text()):
        try:
            results[number] = train(strategy, programs[number], folder / str(number))
        except UnsupportedError as error:
            results[number] = {"refusal": str(error)}
    if strategy.is_chief:
        (folder / "results.json").write_text(json.dumps(results))


def launch(folder, numbers, ranks):
    (folder / "numbers.json").write_text(json.dumps(numbers))
    run_on_ranks(job, Layout(ranks, 1, "mpi"), 240 + 10 * COUNT, {"FOLDER": str(folder)})
    return {int(key): one for key, one in json.loads((folder / "results.json").read_text()).items()}


@pytest.mark.slow
@pytest.mark.timeout(900 + 30 * COUNT)
def test_random_programs_resume(tmp_path):
    whole = launch(tmp_path, list(range(COUNT)), 2)
    numbers = [number for number, result in whole.items() if "refusal" not in result]
    rng = random.Random(SEED)
    for number in numbers:
        names = committed(os.listdir(tmp_path / str(number)))
        for name in names[rng.randrange(1, len(names)) :]:
            (tmp_path / str(number) / name).unlink()

    resumed = launch(tmp_path, numbers[::2], 2) | launch(tmp_path, numbers[1::2], 3)
    programs = drawn(SEED, COUNT)
    refused = []
    differing = []
    for number, result in (whole | resumed).items():
        if "refusal" in result:
            refused.append(f"{programs[number]}: {result['refusal']}")
        elif not np.allclose(result["values"], whole[number]["values"], rtol=1e-3, atol=1e-5):
            differing.append(str(programs[number]))
        else:
            assert 0 < result["steps"] < whole[number]["steps"]
    print(f"{COUNT} programs, {len(differing)} differ, {len(refused)} refused", *refused, sep="\n")
    assert not differing, "\n".join(differing)
    assert len(refused) <= MAX_REFUSED * COUNT, "\n".join(refused)

"""The results of `tfdist.run` behave as a list, although some are loaded late."""

import copy
import json
import os
import pathlib
import pickle
import random
from unittest import mock

import numpy as np
import pytest

from tfdist.cluster.results import Deferred, Results


def defer(tmp_path, pickled):
    folder = tmp_path / "run"
    folder.mkdir()
    (folder / "rank").write_bytes(pickled)
    deferred = Deferred(folder / "rank")
    folder.rmdir()
    return deferred


@pytest.fixture
def results(tmp_path):
    """Returns a function that creates the results [0, 1, 2], whose files are already removed."""

    def create():
        items = [0]
        for rank in (1, 2):
            items.append(defer(tmp_path, pickle.dumps((rank, None))))
        return Results(items)

    return create


def test_an_item_is_loaded_when_it_is_first_read(results):
    with mock.patch.object(Deferred, "load", autospec=True, side_effect=Deferred.load) as load:
        lazy = results()
        assert (len(lazy), lazy[0], lazy[:1], next(iter(lazy))) == (3, 0, [0], 0)
        assert load.call_count == 0
        assert (lazy[-1], lazy[2], load.call_count) == (2, 2, 1)


def test_no_operation_shows_a_placeholder(results):
    operations = [
        *(list, tuple, set, sum, max, sorted, repr, str, json.dumps, copy.copy, copy.deepcopy),
        lambda items: pickle.loads(pickle.dumps(items)),
        lambda items: np.array(items).tolist(),
        lambda items: [*reversed(items)],
        lambda items: [0, 1, 2] == items,
        lambda items: items == results(),
        lambda items: [9] + items,  # noqa: RUF005
        lambda items: items + results(),
        lambda items: 2 * items,
        lambda items: 2 in items,
        lambda items: items[::-1],
        lambda items: items.pop(),
        lambda items: items.copy(),
        lambda items: items.index(2),
        lambda items: (items.sort(reverse=True), items),
        lambda items: (items.reverse(), items.append(3), items),
        lambda items: (lambda first, second, third: third)(*items),
    ]
    for operation in operations:
        assert operation(results()) == operation([0, 1, 2])

    alias = extended = [9]
    extended += results()
    assert alias == [9, 0, 1, 2]


def test_loading_leaves_the_random_generators(tmp_path):
    state = random.getstate()
    with mock.patch("cloudpickle.load", side_effect=lambda file: (random.random(), None)):
        defer(tmp_path, b"").load()
    assert random.getstate() == state


def test_no_open_file_is_left_in_the_folder_of_the_run(tmp_path):
    """NFS would keep such a file under another name, and then refuse to remove the folder."""
    deferred = defer(tmp_path, pickle.dumps((1, None)))
    opened = [os.path.realpath(link) for link in pathlib.Path("/proc/self/fd").iterdir()]
    assert not [path for path in opened if path.startswith(f"{tmp_path}/run/")]
    assert not list(tmp_path.iterdir())
    assert deferred.load() == 1

"""Metadata with a valid checksum and the wrong form counts as damage."""

import io
import json
import math
import zipfile

import numpy as np
import pytest
from hypothesis import given, settings

from tests.support.errors import refused
from tests.support.json_values import JSON_VALUES, with_one_change
from tests.support.training import mlp, some_data
from tfdist import HierarchicalStrategy
from tfdist.callbacks import CheckpointAndResume
from tfdist.comm.process_group import group_of
from tfdist.errors import CheckpointError
from tfdist.state import archives, checkpoint_file
from tfdist.state.checkpoint_file import ABOUT_MEMBER, READABLE_FORMATS, write_archive
from tfdist.state.checkpoint_reader import newest
from tfdist.state.position import TrainingPosition
from tfdist.state.storage import storage_at

OLDER = "epoch-000001.tfdist"
NEWER = "epoch-000002.tfdist"
VALUES = np.arange(6, dtype="<f4")
FORMAT_3 = {
    "format": 3,
    "place": {"epoch": 2, "step": 0, "iterators": -1, "read": 0},
    "ranks": 1,
    "model": ["SGD", "kernel (2, 3)"],
    "callbacks": [{"class": "History", "state": {}}],
    "dtypes": {"v0": "float32"},
}
ARRAY = {"dtype": "<f4", "shape": [2, 3], "shards": [[0, 6, 0]]}
FORMAT_4 = FORMAT_3 | {"format": 4, "id": "ab-1", "block_bytes": 2**21, "arrays": {"v0": ARRAY}}
FROZEN = {"shared_id": None, "bytes": 0, "ranks": [], "digests": {}}
FORMAT_5 = FORMAT_4 | {"format": 5, "frozen": FROZEN}


def npy(array, shape=None):
    file = io.BytesIO()
    header = {"descr": array.dtype.str, "fortran_order": False, "shape": shape or array.shape}
    np.lib.format.write_array_header_1_0(file, header)
    return file.getvalue() + array.tobytes()


def header_of(text, shape=None):
    return npy(np.frombuffer(text.encode(), np.uint8), shape)


def members_of(about):
    arrays = {"v0.npy": npy(VALUES)} if about["format"] < 4 else {"v0/0": VALUES.tobytes()}
    return arrays | {ABOUT_MEMBER: header_of(json.dumps(about))}


def write(path, members, compression=zipfile.ZIP_STORED):
    with zipfile.ZipFile(path, "w", compression) as archive:
        for name, data in members.items():
            archive.writestr(name, data)


@pytest.fixture(scope="module")
def open_newest(tmp_path_factory):
    """Returns a function that adds a file to an intact checkpoint, and opens the newer usable."""
    folder = tmp_path_factory.mktemp("checkpoints")
    write(folder / OLDER, members_of(FORMAT_4))
    group = group_of(HierarchicalStrategy())

    def write_and_open(members, compression=zipfile.ZIP_STORED):
        write(folder / NEWER, members, compression)
        return newest(storage_at(folder), group)

    return write_and_open


@pytest.mark.parametrize("about", [FORMAT_3 | {"format": 2}, FORMAT_3, FORMAT_4, FORMAT_5])
def test_any_metadata_is_damage_or_can_be_read(open_newest, about):
    name, checkpoint = open_newest(members_of(about))
    assert (name, checkpoint.whole("v0").ravel().tolist()) == (NEWER, VALUES.tolist())

    @given(with_one_change(about) | JSON_VALUES)
    @settings(derandomize=True, deadline=None, max_examples=200)
    def check(changed):
        header = {ABOUT_MEMBER: header_of(json.dumps(changed))}
        _, checkpoint = open_newest(members_of(about) | header)
        if checkpoint.about["format"] not in READABLE_FORMATS:
            return
        assert TrainingPosition(**checkpoint.about["place"]).epoch >= 0
        assert all(isinstance(entry, str) for entry in checkpoint.about["model"])
        for array, shape in checkpoint.shapes.items():
            assert checkpoint.whole(array).size == math.prod(shape) <= VALUES.nbytes

    check()


@pytest.mark.parametrize(
    "change",
    [
        {"arrays": {"v0": ARRAY | {"shape": [10**12]}}},
        {"arrays": {"v0": ARRAY | {"shape": [10**15], "shards": [[0, 10**15, 0]]}}},
        {"arrays": {"v0": ARRAY | {"shape": [2, 4]}}},  # two elements would be left to chance
        {"arrays": {"v0": ARRAY | {"shape": [12], "shards": [[0, 6, 0], [0, 6, 0]]}}},
        {"arrays": {"v0": ARRAY | {"shape": [2**62] * 100_000}}},
        {"arrays": {"v0": ARRAY | {"dtype": "object"}}},
        {"arrays": {"v0": ARRAY | {"dtype": "(999999999,)f4"}}},
        {"arrays": {"v0": ARRAY | {"dtype": "|S0"}}},
        {"block_bytes": 0},
        {"id": "../other"},
        {"format": 5},
        {"place": {"epoch": 2}},
        {"callbacks": [{}]},
        {"script": json.loads("[" * 200 + "]" * 200)},
    ],
)
def test_wrong_entries_are_damage(open_newest, change):
    assert open_newest(members_of(FORMAT_4 | change))[0] == OLDER


@pytest.mark.parametrize("about", [FORMAT_3, FORMAT_4])
def test_nothing_is_allocated_that_the_file_does_not_hold(open_newest, about):
    members = members_of(about)
    huge = header_of(json.dumps(about), shape=(10**15,))
    assert open_newest(members | {ABOUT_MEMBER: huge})[0] == OLDER
    assert open_newest(members | {ABOUT_MEMBER: header_of("[" * 100_000)})[0] == OLDER
    assert open_newest(members, zipfile.ZIP_DEFLATED)[0] == OLDER


def test_an_array_of_an_early_format_must_fit_its_member(open_newest):
    assert open_newest(members_of(FORMAT_3) | {"v0.npy": npy(VALUES, (10**15,))})[0] == OLDER


def test_oversized_metadata_is_neither_read_nor_written(open_newest, monkeypatch):
    monkeypatch.setattr(archives, "MAX_ABOUT_BYTES", 1000)
    assert open_newest(members_of(FORMAT_4 | {"script": {"a": "x" * 100}}))[0] == NEWER
    assert open_newest(members_of(FORMAT_4 | {"script": {"a": "x" * 1000}}))[0] == OLDER
    monkeypatch.setattr(checkpoint_file, "MAX_ABOUT_BYTES", 1000)
    with refused(CheckpointError, limit=1000):
        write_archive(io.BytesIO(), [], "x" * 1000)


def test_a_newer_format_is_no_damage(open_newest):
    name, checkpoint = open_newest({ABOUT_MEMBER: header_of('{"format": 99}')})
    assert (name, checkpoint.about) == (NEWER, {"format": 99})


def test_fit_resumes_from_the_previous_checkpoint(tmp_path, caplog):
    with HierarchicalStrategy().scope():
        model = mlp()
        model.compile("sgd", "mse")

    def fit():
        callbacks = [CheckpointAndResume(tmp_path, restore_history=False)]
        return model.fit(*some_data(samples=12), epochs=2, verbose=0, callbacks=callbacks).epoch

    assert fit() == [0, 1]
    for text in ("[]", '{"format": 4}'):
        caplog.clear()
        write(tmp_path / NEWER, {ABOUT_MEMBER: header_of(text)})
        assert fit() == [1]
        assert f"{NEWER} is damaged" in caplog.text

    write(tmp_path / NEWER, members_of(FORMAT_4))
    with refused(CheckpointError, missing=["random"]):
        fit()

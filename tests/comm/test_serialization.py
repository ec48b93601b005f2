"""Seeded round trips and fuzzing of the values that ranks send each other."""

import collections
import datetime
import json
import pathlib
import pickle
import random

import ml_dtypes
import numpy as np
import pytest

from tfdist.comm import serialization
from tfdist.comm.serialization import dumps, loads
from tfdist.errors import CommunicationError, UnsupportedError
from tfdist.state.position import TrainingPosition

KEYS = [
    None,
    True,
    -7,
    2**200,
    -0.0,
    float("inf"),
    "é\ud800",
    b"\0\xff",
    (1, "a"),
    frozenset([3]),
    2j,
    pathlib.Path("a"),
]
LEAVES = [
    *KEYS,
    float("nan"),
    {4},
    bytearray(b"a"),
    np.float64(0.1),
    np.bool_(True),
    np.str_(""),
    ml_dtypes.bfloat16(1.5),
    np.array([b"a\0", [1], None], object),
    collections.Counter("aab"),
    collections.defaultdict(list, a=[1]),
    collections.deque([1], 3),
    TrainingPosition(1, 2, 3, 4, [5]),
    datetime.datetime(2020, 1, 2),
    datetime.timedelta(1, 2, 3),
    datetime.date(2020, 1, 2),
    datetime.datetime(2020, 1, 2, fold=1),
    datetime.datetime(2020, 1, 2, tzinfo=datetime.timezone(datetime.timedelta(0), "GMT")),
]


def draw(rng, depth=3):
    kind = rng.randrange(4 if depth else 2)
    if kind == 0:
        return rng.choice(LEAVES)
    if kind == 1:
        shape = [rng.randrange(4) for _ in range(rng.randrange(3))]
        dtype = rng.choice(
            ["?", "u1", ">i4", "f2", "c8", "S3", "U3", "M8[s]", object, ml_dtypes.bfloat16]
        )
        return np.arange(np.prod(shape, dtype=int)).astype(dtype).reshape(shape).T
    items = [draw(rng, depth - 1) for _ in range(rng.randrange(4))]
    if kind == 2:
        return rng.choice([list, tuple])(items)
    return rng.choice([dict, collections.OrderedDict])((rng.choice(KEYS), item) for item in items)


def test_values_keep_their_types_and_contents():
    for value in [*LEAVES, *(draw(random.Random(seed)) for seed in range(500))]:
        restored = loads(dumps(value))
        assert (type(restored), repr(restored), dumps(restored)) == (
            type(value),
            repr(value),
            dumps(value),
        )
    assert loads(dumps(-(10**5000))) == -(10**5000)
    assert loads(dumps(np.ones(2))).flags.writeable


@pytest.mark.slow
def test_damaged_messages_raise_one_type_of_error():
    rng = random.Random(0)
    refused = 0
    for _ in range(3000):
        data = bytearray(dumps(draw(rng)))
        with pytest.raises(CommunicationError):
            loads(bytes(rng.choice([data[: rng.randrange(len(data))], data + b"0"])))
        data[rng.randrange(len(data))] = rng.choice(b'019-[]",O\xff')
        try:
            loads(bytes(data))
        except CommunicationError:
            refused += 1
    assert refused > 2000


def test_a_message_chooses_neither_code_nor_an_allocation():
    nodes = [
        ["namedtuple", "builtins", "print"],
        ["bytearray", 2**30],
        ["bytes", -1],
        ["objects", 2**40],
        {},
    ]
    nodes += [["array", 0, "|O8", ["bytes", 0]], ["array", 2**40, "<f4", ["bytes", 0]]]
    texts = [*(json.dumps(node).encode() for node in nodes), b"[" * 10**5]
    for data in (pickle.dumps([1]), *(len(text).to_bytes(4, "big") + text for text in texts)):
        with pytest.raises(CommunicationError):
            loads(data)


def test_what_cannot_be_sent_is_named(monkeypatch):
    cycle = []
    large = dumps(bytes(100))
    cycle.append(cycle)
    monkeypatch.setattr(serialization, "MAX_BYTES", 99)
    for value, name in [
        ([random.Random()], "random.Random"),
        (cycle, "itself"),
        (np.zeros(1, "i4,i4"), "dtype"),
        (bytes(100), "99"),
    ]:
        with pytest.raises(UnsupportedError, match=name):
            dumps(value)
    with pytest.raises(CommunicationError, match="too large"):
        loads(large)


class Best(collections.namedtuple("Best", "loss")):
    pass


class Zone(datetime.tzinfo):
    def utcoffset(self, when):
        return datetime.timedelta(hours=when.month > 3)


def test_what_would_arrive_changed_is_refused():
    best = Best(0.5)
    assert type(loads(dumps(best))) is Best
    best.epoch = 3
    for value, name in [(best, "Best"), (datetime.datetime(2020, 1, 2, tzinfo=Zone()), "Zone")]:
        with pytest.raises(UnsupportedError, match=name):
            dumps(value)

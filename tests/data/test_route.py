"""The decision of how an input reaches the replicas."""

import dataclasses
import itertools

import pytest

from tfdist.data.causes import Reason, Unsent
from tfdist.data.route import choose_route, describe, Facts, Kind, Route

FIT = Facts(method="fit", is_argument=True, num_ranks=2, has_peers=True)
PYTHON = {"kind": Kind.GENERATOR, "is_opaque": True}
INDEXED = {"kind": Kind.INDEXED, "is_opaque": True}
UNSPLIT = Reason(Unsent.ELEMENTS)


@pytest.mark.parametrize(
    ("changes", "route"),
    [
        ({}, Route.SHARDS),
        ({"policy": "OFF", **PYTHON}, Route.PER_RANK),
        ({"policy": "FILE", "shard_input": True}, Route.PER_RANK),
        ({"policy": "OFF", "num_ranks": 1, "has_peers": False}, Route.SHARDS),
        ({"is_of_clients": True, **PYTHON}, Route.CLIENTS),
        ({"shard_input": True}, Route.SPLIT),
        ({"shard_input": True, "method": "predict"}, Route.SHARDS),
        ({"shard_input": True, "kind": Kind.ARRAYS}, Route.SHARDS),
        ({"shard_input": True, "policy": "DATA"}, Route.SHARDS),
        ({"shard_input": True, "why_unsplit": UNSPLIT, **PYTHON}, Route.READ_ONCE),
        (PYTHON, Route.READ_ONCE),
        ({"num_ranks": 1, "has_peers": False, **PYTHON}, Route.SHARDS),
        ({"num_ranks": 1, "is_elastic": True, "has_transport": False, **PYTHON}, Route.READ_ONCE),
        (INDEXED, Route.BY_INDEX),
        ({"needs_global_batches": True, **INDEXED}, Route.READ_ONCE),
        ({"needs_global_batches": True}, Route.GLOBAL_BATCHES),
        ({"has_sync": True, "is_undivided": True, **INDEXED}, Route.UNDIVIDED),
    ],
)
def test_routes(changes, route):
    assert choose_route(dataclasses.replace(FIT, **changes)).route is route


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"is_argument": False}, Unsent.DISTRIBUTED_BY_SCRIPT),
        ({"has_sync": True}, Unsent.SYNC),
        ({"has_transport": False}, Unsent.NO_TRANSPORT),
        ({"why_unsent": Reason(Unsent.CACHED_ORDER)}, Unsent.CACHED_ORDER),
    ],
)
def test_python_input_that_every_rank_reads_has_a_reason(changes, cause):
    choice = choose_route(dataclasses.replace(FIT, **PYTHON, **changes))
    assert choice == (Route.SHARDS, (Reason(cause),))
    sentences = describe(choice, Kind.GENERATOR)
    assert sentences.startswith("Every rank iterates the generator")
    assert sentences.endswith(".")


def test_data_that_is_stated_to_be_per_rank_is_never_read_by_rank_0_alone():
    flags = [field.name for field in dataclasses.fields(Facts) if field.type is bool]
    assert len(flags) >= 9
    for kind, policy in itertools.product(Kind, ("FILE", "OFF")):
        for values in itertools.product((False, True), repeat=len(flags)):
            changes = dict(zip(flags, values, strict=True))
            facts = dataclasses.replace(FIT, kind=kind, policy=policy, **changes)
            assert choose_route(facts).route in (Route.PER_RANK, Route.CLIENTS)

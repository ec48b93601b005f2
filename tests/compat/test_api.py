"""Every call that an earlier release accepted is still accepted, and what has a successor warns."""

import importlib
import json
import warnings

import numpy as np
import pytest
from typer.testing import CliRunner

import tfdist.collectives
from tests.compat import public_api
from tests.compat.releases import archive, RELEASES, unpack
from tests.support.errors import refused
from tfdist._compat.deprecated import MOVED_MODULES, RENAMED_ARGUMENTS
from tfdist._compat.keras_version import KERAS_3
from tfdist.callbacks import OptimizerHandover, OptimizerRestart, PolynomialDecay
from tfdist.cli.app import app
from tfdist.errors import ArgumentTypeError
from tfdist.pipeline import schedule
from tfdist.plans.halving_doubling import halving_doubling
from tfdist.plans.hierarchical import hierarchical, hierarchical_master

# An option that may be repeated cannot have a string as its default; both values mean no hosts.
REPEATABLE = [
    f"tfdist {name}: the default of {flag} was '' and is None"
    for name in ("check", "run")
    for flag in ("-H", "--hosts")
]
# Each has its upgrade step in the changelog.
CHANGED_DEFAULTS = {
    "0.1.0": [
        "tfdist.callbacks.RollbackOnDivergence: the default of threshold was 10.0 and is None",
        "tfdist.callbacks.RollbackOnDivergence: the default of skip_batches was False and is True",
        *REPEATABLE,
    ],
    "1.0.0": REPEATABLE,
}


def differences(name, before, now):
    """What a caller would notice."""
    successors = RENAMED_ARGUMENTS.get(name.rpartition(".")[2], {})
    by_position = [argument for argument, kind, _ in now if kind.startswith("POSITIONAL")]
    defaults = {argument: default for argument, _, default in now}
    for position, (argument, kind, default) in enumerate(before):
        if argument not in defaults:
            yield f"{name}: {argument} is missing"
        elif kind.startswith("POSITIONAL") and by_position[position : position + 1] != [
            successors.get(argument, argument)
        ]:
            yield f"{name}: {argument} has moved"
        elif default not in (None, defaults[argument]):
            yield f"{name}: the default of {argument} was {default} and is {defaults[argument]}"
    known = {argument for argument, _, _ in before}
    for argument, kind, default in now:
        if argument not in known and default is None and not kind.startswith("VAR"):
            yield f"{name}: {argument} is new and required"


@pytest.mark.every_stack
def test_differences_are_noticed():
    a = ["a", "POSITIONAL_OR_KEYWORD", None]
    b = ["b", "POSITIONAL_OR_KEYWORD", "1"]
    c = ["c", "KEYWORD_ONLY", None]
    assert list(differences("f", [a], [a, b])) == []
    assert list(differences("f", [a, b], [b, c])) == [
        "f: a is missing",
        "f: b has moved",
        "f: c is new and required",
    ]


@pytest.mark.every_stack
@pytest.mark.skipif(not KERAS_3, reason="a class of Keras 2 does not tell its arguments")
@pytest.mark.filterwarnings("ignore:.* is deprecated")
@pytest.mark.parametrize("release", RELEASES)
def test_nothing_public_is_missing(release):
    with archive(release) as file:
        api = json.loads(file.read("api.json"))
    commands = public_api.options()
    problems = []
    for name, before in api.items():
        if name == "tfdist.distribute":  # it took `*args, **kwargs`, and passed them on
            before = api["tfdist.HierarchicalStrategy"]
        problems += differences(
            name,
            before,
            commands[name] if " " in name else public_api.parameters(public_api.resolve(name)),
        )
    assert {
        "tfdist.HierarchicalStrategy.rank",
        "tfdist.optimizers.LARS",
        "tfdist run",
    } <= api.keys()
    assert problems == CHANGED_DEFAULTS.get(release, [])


@pytest.mark.every_stack
@pytest.mark.parametrize(
    ("cls", "others", "old", "new", "value"),
    [
        (OptimizerHandover, {}, "center", "center_epoch", 3),
        (OptimizerHandover, {}, "period", "period_epochs", 2),
        (OptimizerHandover, {}, "interval", "interval_epochs", (1, 4)),
        (OptimizerRestart, {}, "every", "every_epochs", 2),
        (PolynomialDecay, {"epochs": 5}, "end", "minimum", 0.25),
    ],
)
def test_an_old_argument_sets_its_successor(cls, others, old, new, value):
    with pytest.warns(DeprecationWarning, match=f"{old}=.*use {new}=") as caught:
        callback = cls(**others, **{old: value})
    assert [warning.filename for warning in caught] == [__file__]
    assert callback.get_config() == cls(**others, **{new: value}).get_config()
    assert callback.get_config()[new] == value
    with pytest.warns(DeprecationWarning, match=f"use {new}"):
        assert getattr(callback, old) == value
    with refused(ArgumentTypeError, **{old: value}):
        cls(**others, **{old: value, new: value})


@pytest.mark.every_stack
def test_a_renamed_argument_has_kept_its_position():
    handover = OptimizerHandover(3, 2, (1, 4))
    assert (handover.center_epoch, handover.period_epochs, handover.interval_epochs) == (
        3,
        2,
        (1, 4),
    )
    assert OptimizerRestart(None, 2).every_epochs == 2
    assert PolynomialDecay(8, 1, 0.25).minimum == 0.25


@pytest.mark.every_stack
def test_an_old_argument_is_refused_beside_its_successor_by_position():
    with refused(ArgumentTypeError, center=4):
        OptimizerHandover(3, center=4)


OLD_NAMES = {
    "tfdist.agreement": "RankMismatchError",
    "tfdist.collectives.cost": "Network",
    "tfdist.collectives.plan": "Plan",
    "tfdist.run_function": "run",
    "tfdist.topology": "Topology",
    "tfdist.whole_program": "distribute",
}


@pytest.mark.every_stack
@pytest.mark.parametrize("old", sorted(MOVED_MODULES.keys() - {"tfdist.collectives"}))
def test_a_moved_module_has_the_objects_of_its_successor(old):
    name = OLD_NAMES.get(old, old.rpartition(".")[2])
    module = importlib.import_module(old)
    with pytest.warns(
        DeprecationWarning, match=f"{old}.{name} is deprecated: use {MOVED_MODULES[old]}.{name}"
    ) as caught:
        assert getattr(module, name) is getattr(importlib.import_module(MOVED_MODULES[old]), name)
    assert [warning.filename for warning in caught] == [__file__]
    assert not hasattr(module, "no_such_name")


@pytest.mark.every_stack
def test_the_strategy_keeps_its_import_path():
    assert (
        importlib.import_module("tfdist.strategy").HierarchicalStrategy
        is tfdist.HierarchicalStrategy
    )


@pytest.mark.every_stack
def test_a_moved_module_is_an_attribute_of_its_package(monkeypatch):
    # As if nobody had imported it.
    monkeypatch.delitem(vars(tfdist.collectives), "ring", raising=False)
    assert tfdist.collectives.ring.__name__ == "tfdist.collectives.ring"


@pytest.mark.every_stack
@pytest.mark.parametrize("make", [hierarchical, hierarchical_master])
def test_hosts_all_reduce_by_the_plan_that_is_given(make):
    hosts = [[0, 1], [2, 3], [4, 5], [6, 7]]
    rounds = make(hosts, 16, across=halving_doubling).rounds()
    assert len(make(hosts, 16).rounds()) - len(rounds) == 2 * (4 - 1) - 2 * 2
    arrays = np.arange(8 * 16).reshape(8, 16)
    expected = arrays.sum(0)
    for transfers in rounds:
        before = arrays.copy()
        for source, destination, start, stop, add in transfers:
            arrays[destination, start:stop] = (
                before[source, start:stop] + add * arrays[destination, start:stop]
            )
    assert (arrays == expected).all()


@pytest.mark.every_stack
def test_spectrain_staleness_is_the_formula_of_the_paper():
    with pytest.warns(DeprecationWarning, match="use count_staleness"):
        from tfdist.pipeline.schedule import spectrain_staleness
    for stages in range(1, 7):
        forward = [k // 2 + stages - k - 1 for k in range(stages)]
        backward = [k // 2 for k in range(stages)]
        assert spectrain_staleness(stages) == schedule.Staleness(tuple(forward), tuple(backward))


def plan(folder, *options):
    (folder / "sizes.json").write_text(json.dumps([1000] * 4))
    arguments = [
        "plan",
        str(folder / "sizes.json"),
        "--network",
        str(folder / "network.json"),
        "--max-devices",
        "2",
        "--json",
    ]
    result = CliRunner().invoke(app, [*arguments, *options], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


@pytest.mark.every_stack
@pytest.mark.parametrize("release", RELEASES)
def test_a_saved_network_is_read(release, tmp_path):
    saved = json.loads((unpack(release, tmp_path, keras_3=True) / "network.json").read_text())
    saved.pop("remark", None)
    assert plan(tmp_path)["network"] == saved


@pytest.mark.every_stack
def test_fusion_bytes_of_plan_sets_the_buckets(tmp_path):
    latency_s = json.loads((unpack("0.1.0", tmp_path, keras_3=True) / "network.json").read_text())[
        "inside"
    ]["latency_s"]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")  # as Python does for a command
        fused, single = (
            plan(tmp_path, *options)["predicted_s"]["2"]["ring"]
            for options in ([], ["--fusion-bytes", "0"])
        )
    assert [warning.category for warning in caught] == [DeprecationWarning]
    # Three more buckets, of two rounds each.
    assert single - fused == pytest.approx(3 * 2 * latency_s)

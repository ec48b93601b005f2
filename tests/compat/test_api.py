"""Calls that an earlier release accepted are still accepted, except for the listed changes."""

import json

import pytest
from typer.testing import CliRunner

from tests.compat import public_api
from tests.compat.releases import archive, RELEASES, unpack
from tfdist._compat.keras_version import KERAS_3
from tfdist.cli.app import app

# Each has its upgrade step in the changelog.
REMOVED_MODULE = "tfdist.collectives."
CHANGES = {
    "tfdist.callbacks.BatchSizeRamp: the default of mode was 'data' and is 'auto'",
    "tfdist.callbacks.CheckpointAndResume: the default of restore_history was False and is 'auto'",
    "tfdist.callbacks.OptimizerHandover: center is missing",
    "tfdist.callbacks.OptimizerHandover: period is missing",
    "tfdist.callbacks.OptimizerHandover: interval is missing",
    "tfdist.callbacks.OptimizerRestart: every is missing",
    "tfdist.callbacks.PolynomialDecay: end is missing",
    "tfdist.callbacks.RollbackOnDivergence: the default of threshold was 10.0 and is None",
    "tfdist.callbacks.RollbackOnDivergence: the default of skip_batches was False and is True",
    "tfdist.HierarchicalStrategy: the default of sync_batch_norm was False and is 'auto'",
    "tfdist.distribute: the default of sync_batch_norm was False and is 'auto'",
    "tfdist.optimizers.DGC: the default of flush_momentum was False and is None",
    "tfdist.pipeline.PipelineModel: the default of schedule was 'spectrain' and is 'gpipe'",
    "tfdist plan: --fusion-bytes is missing",
    # An option that may be repeated cannot have a string as its default; both mean no hosts.
    *(
        f"tfdist {name}: the default of {flag} was '' and is None"
        for name in ("check", "run")
        for flag in ("-H", "--hosts")
    ),
}


def differences(name, before, now):
    """What a caller would notice."""
    by_position = [argument for argument, kind, _ in now if kind.startswith("POSITIONAL")]
    defaults = {argument: default for argument, _, default in now}
    for position, (argument, kind, default) in enumerate(before):
        if argument not in defaults:
            yield f"{name}: {argument} is missing"
        elif kind.startswith("POSITIONAL") and by_position[position : position + 1] != [argument]:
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
@pytest.mark.parametrize("release", RELEASES)
def test_nothing_public_is_missing(release):
    with archive(release) as file:
        api = json.loads(file.read("api.json"))
    commands = public_api.options()
    problems = []
    for name, before in api.items():
        if name.startswith(REMOVED_MODULE):
            continue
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
    assert set(problems) - CHANGES == set()


def plan(folder):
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
    result = CliRunner().invoke(app, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


@pytest.mark.every_stack
@pytest.mark.parametrize("release", RELEASES)
def test_a_saved_network_is_read(release, tmp_path):
    saved = json.loads((unpack(release, tmp_path, keras_3=True) / "network.json").read_text())
    saved.pop("remark", None)
    assert plan(tmp_path)["network"] == saved

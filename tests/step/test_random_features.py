"""Random sets of features: each trains as its oracle does, or is refused with a reason from the
compatibility table.

`make soak-features` draws 200. TFDIST_TEST_ONLY=3,17 repeats some of them.
"""

import collections
import faulthandler
import functools
import os
import pathlib
import pickle
import tempfile
from concurrent.futures import ThreadPoolExecutor

import keras
import numpy as np
import pytest

from tests.step.feature_sets import draw, FeatureSet, train
from tests.support.harness import Layout, RanksFailed, run_on_ranks
from tests.support.preloaded import preloaded
from tests.support.rank import this_rank
from tests.support.references import plain_reference, plain_server
from tfdist.errors import IncompatibleFeaturesError

COUNT = int(os.environ.get("TFDIST_TEST_SETS", "2"))
SEED = int(os.environ.get("TFDIST_TEST_SEED", "0"))
ONLY = [
    int(index) for index in os.environ.get("TFDIST_TEST_ONLY", "").split(",") if index
] or range(COUNT)
LIMIT_S = int(os.environ.get("TFDIST_TEST_LIMIT_S", "180"))
pytestmark = pytest.mark.skipif(
    keras.__version__ < "3", reason="the program is written for Keras 3"
)


def train_all():
    """On each rank: writes what each set gives."""
    folder = pathlib.Path(os.environ["TFDIST_TEST_FOLDER"])
    for index, features in enumerate(pickle.loads((folder / "sets").read_bytes())):
        faulthandler.dump_traceback_later(LIMIT_S, exit=True)
        compute = functools.partial(train, features, folder / f"checkpoints-{index}")
        try:
            result = plain_reference(features, compute) if features.is_plain else compute()
        except IncompatibleFeaturesError as error:
            result = str(error)
        (folder / f"{index}.{this_rank()}").write_bytes(pickle.dumps(result))


def launch(sets, layout, folder):
    """Yields each set with its ranks' results, or with how they failed.

    The sets after a failure get a new job.
    """
    folder = pathlib.Path(tempfile.mkdtemp(dir=folder))
    failure = None
    (folder / "sets").write_bytes(pickle.dumps(sets))
    try:
        run_on_ranks(
            train_all, layout, LIMIT_S * (len(sets) + 1), {"TFDIST_TEST_FOLDER": str(folder)}
        )
    except RanksFailed as error:
        failure = error
    for index, features in enumerate(sets):
        files = [
            folder / f"{index}.{rank}"
            for rank in range(layout.processes)
            if rank not in layout.lost
        ]
        results = [pickle.loads(file.read_bytes()) for file in files if file.exists()]
        if len(results) < len(files):
            yield features, failure
            yield from launch(sets[index + 1 :], layout, folder) if sets[index + 1 :] else ()
            return
        yield features, failure if failure and features == sets[-1] else results


def run(sets, folder):
    """Yields each set with its results. Sets of one layout share a job, unless they are elastic."""
    jobs = collections.defaultdict(list)
    for features in dict.fromkeys(sets):
        layout = Layout(
            features.ranks,
            2,
            features.launcher,
            lost=(1,) if features.loses_a_rank and not features.conflicts else (),
        )
        jobs[layout, features.elastic and features].append(features)
    # A server would end with the thread that started it.
    preloaded()
    plain_server()
    parts = [
        (some[start : start + 16], layout)
        for (layout, _), some in jobs.items()
        for start in range(0, len(some), 16)
    ]
    with ThreadPoolExecutor(2) as pool:
        for results in pool.map(lambda part: list(launch(*part, folder)), parts):
            yield from results


def has_trained(results):
    return not isinstance(results, RanksFailed) and not any(
        isinstance(result, str) for result in results
    )


def verdict(features, results, expected):
    """Either "equal", "refused", or what is wrong."""
    if isinstance(results, RanksFailed):
        return f"failed: {results}"
    if not has_trained(results):
        is_listed = any(
            all(conflict.reason in str(result) for result in results)
            for conflict in features.conflicts
        )
        return (
            "refused"
            if is_listed
            else f"failed: not refused on all ranks with a reason from the table: {results}"
        )
    if features.conflicts:
        return f"failed: not refused, although {features.conflicts[0].reason}"
    if not has_trained(expected):
        return f"failed: its oracle: {expected}"
    pairs = [pair for result in results for pair in zip(result, expected[0], strict=True)]
    error = np.max([np.linalg.norm(mine - other) / np.linalg.norm(other) for mine, other in pairs])
    if not all(
        np.array_equal(*pair) for result in results for pair in zip(result, results[0], strict=True)
    ):
        return f"wrong: the ranks' weights differ, and are {error:.1e} from the oracle's"
    return "equal" if error <= features.tolerance else f"wrong: the relative error is {error:.1e}"


def drawn():
    rng = np.random.default_rng(SEED)
    sets = {}
    while len(sets) <= max(ONLY):
        sets[draw(rng)] = None
    return {features: index for index, features in enumerate(sets) if index in ONLY}


@pytest.mark.slow
@pytest.mark.timeout(0)  # each set has its limit
def test_random_sets_of_features(tmp_path):
    sets = drawn()
    verdicts = {}
    oracles = dict(run([features.oracle for features in sets if not features.conflicts], tmp_path))
    for features, results in run(sets, tmp_path):
        text = verdicts[sets[features]] = verdict(features, results, oracles.get(features.oracle))
        print(f"set {sets[features]}: {features}: {text}", flush=True)
    print(collections.Counter(text.partition(":")[0] for text in verdicts.values()))
    assert [index for index, text in verdicts.items() if text not in ("equal", "refused")] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "features", [FeatureSet(2, "mpi", devices=2, eager=True, steps_per_execution=3)], ids=str
)
def test_chosen_sets(features, tmp_path):
    results = dict(run([features, features.oracle], tmp_path))
    assert verdict(features, results[features], results[features.oracle]) == "equal"


@pytest.mark.slow
def test_kfac_is_refused_where_its_factors_are_not_shared(tmp_path):
    sets = [FeatureSet(2, "mpi", sync=sync, optimizer="KFAC") for sync in ("stale", "proximal")]
    assert [verdict(features, results, None) for features, results in run(sets, tmp_path)] == [
        "refused"
    ] * 2

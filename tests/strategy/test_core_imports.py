"""A `fit` imports no feature that its script has not chosen.

The harness forks ranks from a process that has imported features, so these ranks start afresh.
"""

import json
import subprocess

import pytest

from tests.support.cli.run import TFDIST
from tests.support.harness import launch_environ, ROOT, skip_unless_installed

SCRIPT = """
import json, pathlib, sys
import keras, numpy as np, tfdist

strategy = tfdist.distribute()
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4)])
model.compile("adam", "mse")
x = np.ones((8, 4), "float32")
model.fit(x, x, batch_size=4, validation_data=(x, x), verbose=0)
plain = sorted(sys.modules)
model.fit(x, x, batch_size=4, callbacks=[tfdist.callbacks.CosineAnnealing(T_0=2)], verbose=0)
pathlib.Path(f"rank{strategy.rank}.json").write_text(json.dumps([plain, sorted(sys.modules)]))
"""
FEATURES = (
    "cli",
    "comm.backends.horovod",
    "comm.backends.membership",
    "comm.backends.tcp.elastic_mesh",
    "comm.reducers.compressed",
    "comm.reducers.elastic",
    "comm.reducers.low_rank",
    "comm.reducers.subgroup",
    "comm.reducers.to_owner",
    "compression",
    "data.elastic.elastic_input",
    "data.elastic.elastic_map",
    "data.elastic.sent_batches",
    "elastic",
    "horovod",
    "mixed_precision",
    "optimizers",
    "pipeline",
    "sharding",
    "strategy.elastic_backend",
    "sync",
)
# The strategy itself finds free ports with `tcp.ports`, so the rest of that backend is named.
OTHER_BACKEND = {
    "mpirun": tuple(
        f"comm.backends.tcp.{path.stem}"
        for path in (ROOT / "tfdist/comm/backends/tcp").glob("*.py")
        if path.stem not in ("__init__", "ports")
    ),
    "tensorflow": ("comm.backends.mpi",),
}


def within(modules, names):
    """Returns the modules that are one of tfdist's `names`, or lie in a package among them."""
    prefixes = tuple(f"tfdist.{name}." for name in names)
    return [module for module in modules if f"{module}.".startswith(prefixes)]


@pytest.mark.essential
def test_the_listed_features_exist():
    paths = [ROOT / "tfdist" / name.replace(".", "/") for name in FEATURES]
    assert [path for path in paths if not (path.is_dir() or path.with_suffix(".py").exists())] == []


@pytest.mark.essential(only=["mpirun"])
@pytest.mark.slow(except_for=["mpirun"])
@pytest.mark.parametrize("launcher", OTHER_BACKEND)
def test_fit_imports_only_what_is_chosen(launcher, tmp_path):
    skip_unless_installed(launcher.removesuffix("run"))
    (tmp_path / "train.py").write_text(SCRIPT)
    subprocess.run(
        [*TFDIST, "run", "-np", "2", "--launcher", launcher, "train.py"],
        cwd=tmp_path,
        env=launch_environ(tmp_path),
        stdin=subprocess.DEVNULL,
        timeout=240,
        check=True,
    )
    unchosen = (*FEATURES, *OTHER_BACKEND[launcher])
    for rank in range(2):
        plain, with_schedule = json.loads((tmp_path / f"rank{rank}.json").read_text())
        assert within(plain, (*unchosen, "callbacks")) == []
        assert within(with_schedule, unchosen) == []
        callbacks = {name.removeprefix("tfdist.") for name in within(with_schedule, ["callbacks"])}
        assert {name for name in callbacks if "._parts" not in name} == {
            "callbacks",
            "callbacks.cosine_annealing",
            "callbacks.rate_factor",
        }

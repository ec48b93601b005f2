"""The backends besides our own TCP: ranks are killed, and the rest continue, or workers join."""

import subprocess
import sys
import time

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.elastic.fit import Death, Slow, train_long
from tests.support.forked import forked
from tests.support.harness import launch_environ, Layout, on_ranks, skip_unless_installed
from tests.support.references import plain_reference, plain_server, SERVER
from tfdist.comm.backends.communicator import create_communicator

if keras.__version__ < "3":
    pytest.skip("elastic training needs Keras 3", allow_module_level=True)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(0,), most=3))
def test_horovod_restarts_among_the_remaining_ranks():
    pytest.importorskip("horovod")
    expected = plain_reference("long elastic fit", train_long)
    strategy = tfdist.distribute(communicator="horovod")
    actual = train_long([Slow(), Death(30 if strategy.rank == 0 else 999, "callback")])
    assert strategy.size == 3
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", most=3))
def test_horovod_ends_at_once_where_nobody_is_lost():
    """Its connections were closed under it, and now and then it waited for one of them as long as
    it can.
    """
    pytest.importorskip("horovod")
    control, backend = create_communicator("horovod", is_elastic=True)
    for number in range(8):
        backend.all_reduce([tf.ones(10)], "a")
        begun_s = time.monotonic()
        backend.members.reconfigure(number, admits=True)
        assert time.monotonic() - begun_s < 8
    control.all_gather_array(np.zeros(1))


MPI_SCRIPT = """
import numpy as np, tfdist
from tests.support.elastic.fit import Death, train_long
strategy = tfdist.distribute(elastic=True)
found = train_long([Death({0: 15, 2: 30}.get(strategy.rank, 999), "callback")], epochs=10)
assert strategy.size == 2
strategy.is_chief and np.savez("found.npz", *found)
"""


@pytest.mark.slow
def test_mpi_continues_with_the_remaining_ranks(tmp_path):
    skip_unless_installed("mpi")
    command = [
        "mpirun",
        "--with-ft",
        "ulfm",
        "--oversubscribe",
        "-np",
        "4",
        sys.executable,
        "-c",
        forked(MPI_SCRIPT),
    ]
    done = subprocess.run(
        command,
        env=launch_environ(tmp_path),
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=200,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    with np.load(tmp_path / "found.npz") as file:
        actual = [file[name] for name in file.files]
    for mine, theirs in zip(
        actual, plain_reference("short elastic fit", lambda: train_long(epochs=10)), strict=True
    ):
        np.testing.assert_allclose(mine, theirs, atol=1e-5)


COMPRESSING_SCRIPT = """
from tests.support.elastic.features import assert_close, distribute, Rows, train_on_rows
from tests.support.elastic.fit import Death
from tests.support.references import plain_reference
expected = plain_reference("elastic rows", lambda: train_on_rows(Rows()))
strategy = distribute(elastic=True, compression="fp16")
death = Death(4 if strategy.rank == 1 else 99, "callback")
assert_close(train_on_rows(Rows(), [death]), expected, 1e-4)
assert strategy.size == 2 and strategy.extended.group.elastic_reducer.is_connected
open(f"done{strategy.rank}", "w").close()
"""


@pytest.mark.slow
def test_mpi_compresses_among_the_remaining_ranks(tmp_path):
    skip_unless_installed("mpi")
    command = [
        "mpirun",
        "--with-ft",
        "ulfm",
        "--oversubscribe",
        "-np",
        "3",
        sys.executable,
        "-c",
        forked(COMPRESSING_SCRIPT),
    ]
    done = subprocess.run(
        command,
        env=launch_environ(tmp_path) | {SERVER: plain_server()},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=200,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert len(list(tmp_path.glob("done*"))) == 2, done.stderr[-3000:]

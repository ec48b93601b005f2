"""A script gets exactly its arguments, whatever a launcher would make of them."""

import ast
import os
import subprocess

import pytest

from tests.support.cli.run import TFDIST
from tests.support.harness import launch_environ, skip_unless_installed

ARGUMENTS = [
    *b": -np 3 --rank-by slot --mca a b --prtemca --map-by x -- --m -H h --help --version".split(),
    *(b"", b" ", b"a b", b"'", b'"a"', b"\\", b"$HOME", b"`id`;*", b"a\nb", b"+", b"%41", b"--"),
    *("größe 数".encode(), b"\xff\xfe", b":"),
]
SCRIPT = """
import os, sys
with open(f"{os.getpid()}.arguments", "w") as file:
    print([os.fsencode(argument) for argument in sys.argv[1:]], file=file)
"""
TRAINING = """
import keras, numpy as np
model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
model.fit(np.ones((2, 1)), np.ones((2, 1)), verbose=0)
"""
SSH = '#!/bin/sh\nfor last; do :; done\nexec sh -c "$last"\n'


def received(folder, options, script=SCRIPT):
    """Returns the arguments that each process of a command has got."""
    (folder / "script.py").write_text(script)
    (folder / "ssh").write_text(SSH)
    (folder / "ssh").chmod(0o755)
    environ = launch_environ(folder)
    environ["PATH"] = f"{folder}{os.pathsep}{environ['PATH']}"
    command = [*TFDIST, *options.split(), *ARGUMENTS]
    subprocess.run(command, cwd=folder, env=environ, timeout=200, check=True)
    return [ast.literal_eval(file.read_text()) for file in folder.glob("*.arguments")]


@pytest.mark.parametrize(
    ("needs", "options"),
    [
        ("", "script.py"),
        ("", "-m script"),
        ("", "--launcher tensorflow script.py"),
        ("", "--launcher tensorflow -H 127.0.1.1,127.0.1.2 script.py"),
        ("mpi", "--launcher mpirun script.py"),
        ("mpi", "--launcher mpirun --min-np 1 script.py"),
        ("horovod", "--launcher horovodrun script.py"),
    ],
)
def test_ranks_get_exactly_the_arguments(needs, options, tmp_path):
    skip_unless_installed(needs)
    assert received(tmp_path, f"run -np 2 {options}") == [ARGUMENTS] * 2


def test_a_single_process_gets_exactly_the_arguments(tmp_path):
    assert received(tmp_path, "run script.py") == [ARGUMENTS]


@pytest.mark.slow
def test_both_runs_of_verify_get_exactly_the_arguments(tmp_path):
    assert received(tmp_path, "verify --steps 1 script.py", SCRIPT + TRAINING) == [ARGUMENTS] * 3

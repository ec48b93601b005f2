"""Runs the programs, and compares their results with those of Horovod 0.28.1 on Keras 2.

After you change a program, store its results again, for 2 and for 3 ranks:

    make .venv-addons/tested
    .venv-addons/bin/horovodrun -np 2 .venv-addons/bin/python -m tests.horovod_api.oracle NAME
"""

import json
import os
import pathlib
import sys
import tempfile
import warnings

import numpy as np

from tests.horovod_api.parts import JIT

FOLDER = pathlib.Path(__file__).resolve().parent
TRAINING = (
    "accumulation",
    "clipping",
    "contrastive",
    "embeddings",
    "float16",
    "gan",
    "resuming",
    "schedules",
    "tape",
    "warmup",
    "batch_norm",
    "local_variables",
)


def run(name, prefix=""):
    """Runs a program with a prefix before its import of Horovod, and returns its variables."""
    path = FOLDER / "programs" / f"{name}.py"
    source = path.read_text().replace("import horovod.", f"import {prefix}horovod.")
    names = {"__name__": name}
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings():
        warnings.filterwarnings("ignore", "You are saving your model as an HDF5 file")
        os.chdir(folder)
        try:
            exec(compile(source, str(path), "exec"), names)
        finally:
            os.chdir(FOLDER)
    return names


def stored(name, size):
    """Horovod's results, by rank."""
    return list(map(json.loads, _path(name, size).read_text().splitlines()))


def check(*names, jit=False):
    """Runs programs on tfdist; every rank must call it."""
    if jit:
        os.environ[JIT] = "1"
    differences = []
    for name in names:
        program = run(name, "tfdist.")
        hvd, result = program["hvd"], program["result"]
        expected = stored(name, hvd.size())[hvd.rank()]
        assert result.keys() == expected.keys()
        for key, value in result.items():
            actual = np.array(np.asarray(value).tolist())
            tolerance = 2e-3 if "float16" in key else 2e-5
            has_shape = actual.shape == np.shape(expected[key])
            if not has_shape or not np.allclose(actual, expected[key], tolerance, tolerance):
                differences.append(f"{name}, {key}: {actual} is not {expected[key]}")
    assert not differences, "\n".join(differences)


def _path(name, size):
    return FOLDER / "results" / f"{name}-{size}.jsonl"


def main():
    import horovod.tensorflow as hvd

    for name in sys.argv[1:]:
        result = {key: np.asarray(value).tolist() for key, value in run(name)["result"].items()}
        lines = hvd.allgather_object(json.dumps(result) + "\n")
        assert "tfdist" not in sys.modules
        if hvd.rank() == 0:
            _path(name, hvd.size()).write_text("".join(lines))


if __name__ == "__main__":
    main()

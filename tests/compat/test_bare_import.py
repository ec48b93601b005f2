"""After `import tfdist` alone, Keras loads models that use our classes; and that import stays free
of TensorFlow.
"""

import importlib
import os
import subprocess
import sys

import keras
import pytest

from tests.compat.releases import unpack
from tfdist._compat.registration import SERIALIZABLE

TFDIST_FIRST = """
import tfdist
assert not {"keras", "tensorflow", "numpy"} & sys.modules.keys()
import keras
"""
KERAS_FIRST = "import keras, tfdist"
LOAD = """
assert "tfdist.optimizers" not in sys.modules
optimizer = keras.models.load_model("accumulation.keras").optimizer
assert type(optimizer) is tfdist.optimizers.GradientAccumulation
assert type(optimizer.inner_optimizer) is tfdist.optimizers.RMSpropToSGD
assert int(optimizer.iterations.numpy()) == 1
assert type(keras.models.load_model("pipeline.keras")) is tfdist.pipeline.PipelineModel
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "imports", [TFDIST_FIRST, KERAS_FIRST], ids=["tfdist first", "keras first"]
)
def test_models_load(imports, tmp_path):
    command = [sys.executable, "-c", f"import sys\n{imports}\n{LOAD}"]
    environ = os.environ | {"TF_CPP_MIN_LOG_LEVEL": "2"}
    result = subprocess.run(
        command, cwd=unpack("1.0.0", tmp_path), env=environ, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr


def test_each_registered_class_has_a_placeholder_and_replaces_it():
    real = {
        f"tfdist>{name}": getattr(importlib.import_module(module), name)
        for name, module in SERIALIZABLE.items()
    }
    assert {
        name: cls
        for name, cls in keras.saving.get_custom_objects().items()
        if name.startswith("tfdist>")
    } == real

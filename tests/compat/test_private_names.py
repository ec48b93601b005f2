"""Every private name of Keras and TensorFlow that the package reads, sets or overrides: what a new
version may break.
"""

import ast
import importlib
import inspect
import pathlib
import re

import pytest

from tests.support.versions import keras_3_before
from tfdist._compat.keras_version import KERAS_3

ROOT = pathlib.Path(__file__).parents[2]
PAGE = pathlib.Path(__file__).with_name("private_names.md").read_text()
ROW = re.compile(r"^\| ([\w.]+) \| (`.*`) \|", re.MULTILINE)
OTHER_STACK = "## Keras 2" if KERAS_3 else "## Keras 3"
# Of Python, tensorflow-addons, Horovod, and Keras 3.16 alone; and parts of names of ours.
OTHERS = set(
    (
        "_backend_maybe_overwrite_model_variables _getframe _current_frames _asdict _replace "
        "_field_defaults _fields _make "
        "_exit _get_unbuilt_components _do_use_weight_decay _decayed_wd _allreduce_grads _hyper_ "
        "_slots_ _on_batch _noinline _compile _self_ _mask _tfdist_collective _tfdist_outside_xla"
        " _class _output_shapes _gradient_op_type _grappler_do_not_remove _factor"
    ).split()
)
# Of MLflow and W&B, which only tests/integration/trackers.py imports.
OTHERS |= {"_create_experiment_with_id", "_log_ckpt_as_artifact"}
# Members of operations that TensorFlow defines in C++, and attributes of ours.
OTHERS |= {"_add_control_input", "_control_outputs", "_tfdist_waits_for_gpu", "_tfdist_no_gpu_wait"}
# Keras's name for `_flush_futures` before 3.12.
OTHERS |= {"_clear_futures"}
# Of `OrbaxCheckpoint`, whose module older releases of Keras lack.
OTHERS |= {"_save_checkpoint"}
# Of NumPy, whose public names for them are newer than the oldest supported release.
OTHERS |= {"_bit_generator", "_rand", "_seed_seq"}
# The unit at the end of a column of the report.
OTHERS |= {"_s"}
# The end of a variable of Open MPI.
OTHERS |= {"_backing_directory"}
# tfdist does without these names on earlier releases of Keras 3.
ADDED_IN = {"_remat_mode": "3.9", "_flush_futures": "3.12", "_autoconvert_optionals": "3.12"}


@pytest.mark.every_stack
@pytest.mark.parametrize(
    ("module", "names"),
    ROW.findall(re.sub(rf"{OTHER_STACK}.*?(?=\n## )", "", PAGE, flags=re.DOTALL)),
)
def test_this_version_has_them(module, names):
    package = module.partition(".")[0]
    pytest.importorskip(package, reason=f"{package} is not installed in this environment")
    source = inspect.getsource(importlib.import_module(module))
    too_new = {name for name, version in ADDED_IN.items() if keras_3_before(version)}
    expected = set(re.findall(r"\w+", names)) - too_new
    assert not [name for name in expected if not re.search(rf"\b{name}\b", source)]


@pytest.mark.essential
@pytest.mark.every_stack
def test_none_is_left_out():
    """A private name that the package uses and does not define is one of theirs."""
    used = set()
    defined = set()
    for path in [*(ROOT / "tfdist").rglob("*.py"), *(ROOT / "callbacks").rglob("*.py")]:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.FunctionDef | ast.ClassDef):
                defined.add(node.name)
            elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                defined.add(node.id)
            elif isinstance(node, ast.Attribute):
                (
                    defined
                    if isinstance(node.ctx, ast.Store) and getattr(node.value, "id", "") == "self"
                    else used
                ).add(node.attr)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                used.add(node.value)
    private = {name for name in used - defined if re.fullmatch(r"_[a-z]\w*", name)}
    listed = {name for _, names in ROW.findall(PAGE) for name in re.findall(r"\w+", names)}
    assert private - OTHERS <= listed, private - OTHERS - listed

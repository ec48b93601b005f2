"""Patches replace what they declare, and upstream still has it with the signature they expect.

After adding a target, or checking a patch against a new signature, run this in each environment:

    python -m tests.compat.test_patch_targets
"""

import importlib
import inspect
import json
import pathlib

import keras
import pytest

from tests.support.harness import Layout, on_ranks
from tests.support.references import compute_without_tfdist
from tests.support.versions import keras_3_before
from tools import patches as page

STORED = pathlib.Path(__file__).with_name("patch_signatures.json")
STACK = f"Keras {keras.__version__[0]}"


def resolve(path):
    """Returns the object with a dotted name in Keras, TensorFlow or Python, or None."""
    first, *names = path.split(".")
    if first not in ("keras", "sys", "tensorflow", "tf"):
        return None
    found = importlib.import_module("tensorflow" if first == "tf" else first)
    for name in names:
        if not hasattr(found, name) and inspect.ismodule(found):
            try:
                found = importlib.import_module(f"{found.__name__}.{name}")
                continue
            except ImportError:
                return None
        found = getattr(found, name, None)
    return found


def signature_of(target):
    """Returns the names and kinds of the parameters, and which have a default."""
    if not inspect.isfunction(target) and not inspect.isclass(target):
        return type(target).__name__
    parameters = []
    for parameter in inspect.signature(target).parameters.values():
        default = parameter.empty if parameter.default is parameter.empty else ...
        parameters.append(parameter.replace(annotation=parameter.empty, default=default))
    return str(inspect.Signature(parameters)).replace("Ellipsis", "...")


def declared_targets():
    return {
        f"{owner}.{name}"
        for declaration in page.declarations()
        for owner, names in declaration.targets.items()
        for name in names
    }


def upstream_signatures():
    targets = {path: resolve(path) for path in declared_targets() if not path.startswith("sys.")}
    return {path: signature_of(target) for path, target in targets.items() if target is not None}


@pytest.mark.essential
@pytest.mark.every_stack
def test_upstream_signatures_are_known():
    known = json.loads(STORED.read_text())[STACK]
    actual = compute_without_tfdist(upstream_signatures)
    assert {path: text for path, text in actual.items() if text not in known.get(path, [])} == {}
    if not keras_3_before("3.16"):
        assert known.keys() == actual.keys()


def is_declared(patch, owner, name):
    for path, names in patch.targets.items():
        declared = resolve(path)
        are_classes = inspect.isclass(owner) and inspect.isclass(declared)
        is_related = are_classes and (issubclass(owner, declared) or issubclass(declared, owner))
        if name in names and (owner is declared or is_related):
            return True
    return False


@pytest.mark.essential
@pytest.mark.every_stack
@on_ranks(Layout(2, 2, "mpi"))
def test_patches_replace_only_what_they_declare():
    import tfdist
    from tfdist._compat.patches import PATCHES

    tfdist.distribute()
    tfdist.callbacks.LearningRateWarmup(epochs=1)
    replaced = [(patch, owner, name) for patch in PATCHES for owner, name, _ in patch._originals]
    assert len(replaced) > 50
    assert [target[1:] for target in replaced if not is_declared(*target)] == []
    parsed = [(declaration.name, declaration.targets) for declaration in page.declarations()]
    assert [patch.name for patch in PATCHES if (patch.name, patch.targets) not in parsed] == []


def test_the_manual_lists_all_patches():
    assert page.PAGE.read_text().endswith(page.table()), "run python -m tools.patches"


if __name__ == "__main__":
    stored = json.loads(STORED.read_text())
    signatures = stored[STACK]
    for path in signatures.keys() - declared_targets():
        del signatures[path]
    for path, text in upstream_signatures().items():
        signatures[path] = sorted({*signatures.get(path, []), text})
    STORED.write_text(json.dumps(stored, indent=1, sort_keys=True) + "\n")

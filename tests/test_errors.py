"""Errors are typed, carry their facts, and are documented."""

import ast
import pathlib
import pickle

import pytest

from tfdist import errors

ROOT = pathlib.Path(__file__).parent.parent
CLASSES = {
    name: member
    for name, member in vars(errors).items()
    if isinstance(member, type) and member is not errors.TfdistError
}
UNTYPED = {"Exception", "RuntimeError", "TypeError", "ValueError"}


def raised():
    """The place and the class name of each `raise` that creates an error."""
    for path in sorted([*(ROOT / "tfdist").rglob("*.py"), *(ROOT / "callbacks").rglob("*.py")]):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Raise) and isinstance(node.exc, ast.Call):
                yield f"{path.relative_to(ROOT)}:{node.lineno}", ast.unparse(node.exc.func)


@pytest.mark.essential
def test_the_package_raises_its_own_errors():
    assert not [location for location, name in raised() if name in UNTYPED]
    assert {name for _, name in raised()} >= CLASSES.keys()


@pytest.mark.parametrize("name", CLASSES)
def test_an_error_is_a_built_in_one_with_facts(name):
    error = pickle.loads(pickle.dumps(CLASSES[name]("It is wrong.", steps=0, name="a")))
    assert isinstance(error, errors.TfdistError)
    assert any(
        base.__module__ == "builtins" and base not in Exception.__mro__
        for base in type(error).__mro__
    )
    assert (str(error), error.received) == (
        "It is wrong. Received: steps=0, name='a'.",
        {"steps": 0, "name": "a"},
    )
    assert f"`{name}`" in (ROOT / "docs/fault_tolerance/troubleshooting.md").read_text()

"""What users may rely on stands in interface.txt: a change of it is seen where the file changes.

After a change that is meant: python -m tests.compat.test_interface
"""

import importlib
import inspect
import pathlib
import re

import pytest
from typer.main import get_command

from tfdist._compat.keras_version import KERAS_3
from tfdist.cli.app import app

ROOT = pathlib.Path(__file__).parents[2]
API = ROOT / "docs/reference/api.md"
INTERFACE = ROOT / "tests" / "interface.txt"
DIRECTIVE = re.compile(r"\.\. auto(?:class|function|exception):: (\S+)(?:\n   :members:(.*))?")


@pytest.mark.skipif(not KERAS_3, reason="a class of Keras 2 does not tell its arguments")
def test_the_interface_is_what_the_file_says():
    changed = set(INTERFACE.read_text().splitlines()) ^ set(interface())
    assert not changed, (
        f"If this is meant, run python -m tests.compat.test_interface: {sorted(changed)}"
    )


def test_each_public_name_is_shown_in_code_that_runs():
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    blocks = [
        block
        for page in pages
        for block in re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
    ]
    sources = [
        path.read_text()
        for folder in ("tfdist", "callbacks")
        for path in (ROOT / folder).rglob("*.py")
    ]
    lines = [
        line
        for text in sources
        for line in re.findall(r"^ *(?:>>>|\.\.\.) (.*)", text, re.MULTILINE)
    ]
    shown = "\n".join(
        [*blocks, *lines, *(path.read_text() for path in (ROOT / "examples").glob("*.py"))]
    )
    names = {
        line.partition("(")[0].rpartition(".")[2]
        for line in interface()
        if " " not in line.partition("(")[0]
    }
    assert not sorted(name for name in names if not re.search(rf"\b{name}\b", shown))


def interface():
    """A line for each name that the API page lists, with its signature, and for each option of the
    command.
    """
    for name, members in DIRECTIVE.findall(API.read_text()):
        module, _, last = name.rpartition(".")
        thing = getattr(importlib.import_module(module), last)
        yield name + signature(thing)
        for member in filter(None, members.strip().split(", ")):
            yield f"{name}.{member}{signature(getattr(thing, member, None))}"
    for name, command in sorted(get_command(app).commands.items()):
        yield from (f"tfdist {name} {' '.join(option.opts)}" for option in command.params)


def signature(thing):
    """Names and defaults: what types they have, the type checker sees."""
    if not callable(thing) or (isinstance(thing, type) and issubclass(thing, Exception)):
        return ""
    current_signature = inspect.signature(thing)
    parameters = [
        parameter.replace(annotation=parameter.empty)
        for name, parameter in current_signature.parameters.items()
        if name != "self"
    ]
    return str(
        current_signature.replace(parameters=parameters, return_annotation=current_signature.empty)
    )


if __name__ == "__main__":
    INTERFACE.write_text("\n".join(interface()) + "\n")

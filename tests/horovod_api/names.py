"""The public names of Horovod 0.28.1's TensorFlow and Keras packages, by module.

To store them again:

    make .venv-addons/tested
    .venv-addons/bin/python -m tests.horovod_api.names
"""

import importlib
import inspect
import json
import pathlib
import pkgutil

PATH = pathlib.Path(__file__).resolve().parent / "results" / "names.json"


def stored():
    return json.loads(PATH.read_text())


def public_names(module):
    return [name for name in dir(module) if not name.startswith("_")]


def _is_imported_from_elsewhere(value):
    if inspect.ismodule(value):
        return not value.__name__.startswith("horovod")
    is_definition = inspect.isclass(value) or inspect.isfunction(value)
    if is_definition:
        return not value.__module__.startswith("horovod")
    return type(value).__module__ == "typing"


def main():
    modules = []
    for name in ("horovod.tensorflow", "horovod.keras", "horovod.common"):
        modules.append(package := importlib.import_module(name))
        for found in pkgutil.walk_packages(package.__path__, f"{name}."):
            if not found.name.endswith("mpi_lib"):  # its compiled operations
                modules.append(importlib.import_module(found.name))
    lines = []
    for module in modules:
        names = public_names(module)
        own = [name for name in names if not _is_imported_from_elsewhere(getattr(module, name))]
        lines.append(f"{json.dumps(module.__name__)}: {json.dumps(own)}")
    PATH.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()

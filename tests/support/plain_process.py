"""The program of a process that computes a reference without tfdist.

Test modules import tfdist at their top, and this process has to import them for their models and
data. So here every import from tfdist yields a placeholder, which raises if it is used.
"""

import importlib.machinery
import os
import pathlib
import pickle
import sys
import types

import keras

from tests.support.rank import collect_seldom


class Placeholder(types.ModuleType):
    """A stand-in for a module, class, function or constant of tfdist."""

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(f"{self.__name__}.{name}")
        if name == "KERAS_3":
            # Test modules read it on import, and it says nothing about tfdist.
            return not keras.__version__.startswith("2.")
        if name == "keras":
            return keras
        return Placeholder(f"{self.__name__}.{name}")

    def __mro_entries__(self, bases):
        """Lets a test module define subclasses of tfdist's classes, which raise when created."""
        return (type("Placeholder", (), {"__new__": lambda *args, **kwargs: self()}),)

    def __call__(self, *args, **kwargs):
        raise RuntimeError(
            f"A plain reference used {self.__name__}. If it has to, call `tfdist_reference`."
        )


class PlaceholderImporter:
    """A finder and loader that answers all imports of tfdist with placeholders."""

    def find_spec(self, name, path, target=None):
        if name.partition(".")[0] != "tfdist":
            return None
        return importlib.machinery.ModuleSpec(name, self, is_package=True)

    def create_module(self, spec):
        return Placeholder(spec.name)

    def exec_module(self, module):
        pass


def main():
    """Calls the function pickled in the file "function", and pickles its result to "result"."""
    assert "tfdist" not in sys.modules
    sys.meta_path.insert(0, PlaceholderImporter())
    collect_seldom()

    folder = pathlib.Path.cwd()
    function = pickle.loads((folder / "function").read_bytes())
    (folder / "result").write_bytes(pickle.dumps(function()))
    # Shutting the interpreter down would take longer than many references.
    os._exit(0)

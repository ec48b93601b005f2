"""Explains why TensorFlow cannot be imported, and finds the command that repairs it."""

import importlib.metadata
import importlib.util
import re
import shlex
from collections.abc import Iterable, Mapping
from traceback import walk_tb
from typing import NamedTuple

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from tfdist._compat.versions import is_before, STACKS
from tfdist.errors import LaunchError

# Each of these provides the package `tensorflow`.
_DISTRIBUTIONS = re.compile(r"tensorflow(-(cpu|gpu|rocm|intel|aarch64|cpu-aws))?|tf-nightly(-\w+)?")
# TensorFlow sets attributes on functions that are built-ins since this version. It does not declare
# the limit; setup.cfg does.
_NUMPY_LIMIT = "2.6"
_NEWEST_TENSORFLOW = STACKS["current"]["tensorflow"][1]


class Diagnosis(NamedTuple):
    """Why TensorFlow cannot be imported, and the shell command that repairs it."""

    cause: str
    command: str


def explain_failed_tensorflow(error: Exception) -> None:
    """Raises a `LaunchError` that names cause and repair, if TensorFlow's import has failed."""
    is_missing = isinstance(error, ModuleNotFoundError) and error.name == "tensorflow"
    modules = [frame.f_globals.get("__name__") for frame, _ in walk_tb(error.__traceback__)]
    if is_missing or "tensorflow" in modules:
        cause, command = diagnose_installed(error)
        raise LaunchError(f"{cause} Repair it with: {command}") from error


def diagnose_installed(error: Exception) -> Diagnosis:
    """Diagnoses a failed import of TensorFlow from the packages that this process can see."""
    versions: dict[str, str] = {}
    requirements: list[str] = []
    for distribution in importlib.metadata.distributions():
        name = canonicalize_name(distribution.name or "")
        if name not in versions:  # the first on the module path hides the others
            versions[name] = distribution.version
            if _DISTRIBUTIONS.fullmatch(name):
                requirements += distribution.requires or []
    # An environment of uv has no pip, so that command would change another environment.
    pip = "pip" if importlib.util.find_spec("pip") else "uv pip"
    return diagnose(f"{type(error).__name__}: {error}", versions, requirements, pip)


def diagnose(
    error: str, versions: Mapping[str, str], requirements: Iterable[str], pip: str = "pip"
) -> Diagnosis:
    """Diagnoses a failed import of TensorFlow.

    Args:
        error: What the import has raised.
        versions: The version of each installed package, by its canonical name.
        requirements: The requirements that the installed TensorFlow declares.
        pip: The command that installs packages into this environment.

    Example:
        >>> diagnose("AttributeError", {"tensorflow": "2.22.1", "numpy": "2.6.0"}, []).command
        "pip install 'numpy<2.6'"
    """
    numpy = f"numpy<{_NUMPY_LIMIT}"
    installed = sorted(filter(_DISTRIBUTIONS.fullmatch, versions))
    if not installed:
        cause = f"TensorFlow is not installed ({error})."
        return Diagnosis(cause, _install(pip, f"tensorflow=={_NEWEST_TENSORFLOW}.*", numpy))

    name = installed[0]
    version = versions[name]
    needed = [Requirement(text) for text in requirements]
    if not is_before(_NEWEST_TENSORFLOW, version):
        needed.append(Requirement(numpy))
    unmet = _unmet(needed, versions)
    if unmet and len(installed) == 1:
        found = " and ".join(
            f"with {package} {versions[package]}" if package in versions else f"without {package}"
            for package in unmet
        )
        cause = f"TensorFlow {version} cannot be imported {found} ({error})."
        return Diagnosis(cause, _install(pip, *unmet.values()))

    if len(installed) > 1:
        cause = f"{' and '.join(installed)} have overwritten each other's files ({error})."
    else:
        cause = f"TensorFlow {version} has what it requires, but cannot be imported ({error})."
    uninstall = f"{pip} uninstall -y {shlex.join(installed)}"
    return Diagnosis(cause, f"{uninstall} && {_install(pip, f'{name}=={version}', numpy)}")


def _unmet(requirements: Iterable[Requirement], versions: Mapping[str, str]) -> dict[str, str]:
    """Returns the whole requirement on each package that is missing or has a wrong version."""
    allowed: dict[str, SpecifierSet] = {}
    for requirement in requirements:
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            name = canonicalize_name(requirement.name)
            allowed[name] = allowed.get(name, SpecifierSet()) & requirement.specifier
    return {
        name: f"{name}{specifier}"
        for name, specifier in allowed.items()
        if name not in versions or not specifier.contains(versions[name], prereleases=True)
    }


def _install(pip: str, *requirements: str) -> str:
    return f"{pip} install {shlex.join(requirements)}"

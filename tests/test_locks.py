"""The lock files hold what setup.cfg requires; `make lock UPGRADE=` brings them up to date."""

import configparser

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.harness import ROOT

LOCKS = ROOT / "locks"


def lines_of(text):
    return [line for line in text.splitlines() if line and not line.startswith("#")]


def requirements_of(lines):
    """Yields the requirements of a list, with those of other files and of our extras in place."""
    setup = configparser.ConfigParser(interpolation=None)
    setup.read(ROOT / "setup.cfg")
    for line in lines:
        if line.startswith("-r "):
            yield from requirements_of(lines_of((LOCKS / line[3:]).read_text()))
            continue
        requirement = Requirement(line.replace(".[", "tfdist["))
        if requirement.name != "tfdist":
            yield requirement
            continue
        yield from requirements_of(lines_of(setup["options"]["install_requires"]))
        for extra in requirement.extras:
            yield from requirements_of(lines_of(setup["options.extras_require"][extra]))


@pytest.mark.essential
@pytest.mark.parametrize("lock", sorted(LOCKS.glob("*.txt")), ids=lambda path: path.stem)
def test_a_lock_has_an_allowed_version_of_each_requirement(lock):
    locked = {}
    for line in lines_of(lock.read_text()):
        name, version = line.partition(" ;")[0].split("==")
        locked.setdefault(name, []).append(version)
    requirements = list(requirements_of(lines_of(lock.with_suffix(".in").read_text())))
    assert requirements
    for requirement in requirements:
        versions = locked.get(canonicalize_name(requirement.name), [])
        assert versions, requirement
        assert list(requirement.specifier.filter(versions)) == versions, requirement

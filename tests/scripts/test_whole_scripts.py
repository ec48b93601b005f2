"""The scripts of user_scripts.py give their right values as fresh processes under `tfdist run`.

TFDIST_TEST_REPEATS=10 repeats those that race, and TFDIST_TEST_SCRIPTS=a,b selects scripts.
`-k third_party` selects those that need torch, mlflow or optuna; their job has only loopback.
"""

import pytest

from tests.support.scripts.whole_scripts import (
    check_keras_scripts,
    check_third_party_scripts,
    REPEATS,
    TIMEOUT_S,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(REPEATS * TIMEOUT_S)]
each_launcher = pytest.mark.parametrize("launcher", ["auto", "mpirun", "horovodrun", "tensorflow"])


@each_launcher
def test_keras_scripts(launcher, tmp_path_factory):
    check_keras_scripts(launcher, tmp_path_factory, {})


@each_launcher
def test_third_party_scripts(launcher, tmp_path):
    check_third_party_scripts(launcher, tmp_path, {})

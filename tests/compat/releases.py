"""The fixtures of earlier releases, which write_fixtures.py has made."""

import json
import pathlib
import zipfile

from tests.support.versions import keras_3_before
from tfdist._compat.keras_version import KERAS_3

FIXTURES = pathlib.Path(__file__).parent / "fixtures"
RELEASES = sorted({path.name.partition("-")[0] for path in FIXTURES.glob("*.zip")})
# Release 2.0.0 has changed the defaults of DGC, pipelines and batch normalization.
WITH_OLD_DEFAULTS = [release for release in RELEASES if release.startswith(("0.", "1."))]
# Arguments of Keras's own layers and initializers, which releases before 3.15 may not know.
NEWER_ARGUMENTS = ("input_axes", "output_axes", "quantization_config", "optional", "ragged")


def archive(release, *, keras_3=KERAS_3):
    return zipfile.ZipFile(FIXTURES / f"{release}-keras{3 if keras_3 else 2}.zip")


def unpack(release, folder, *, keras_3=KERAS_3):
    """Copies what a release has written into a folder, and returns that."""
    with archive(release, keras_3=keras_3) as file:
        file.extractall(folder)
    if keras_3_before("3.15"):
        for path in pathlib.Path(folder).glob("*.keras"):
            _remove_newer_arguments(path)
    return pathlib.Path(folder)


def _remove_newer_arguments(path):
    """Rewrites a saved model without the unset arguments that an older Keras would refuse."""

    def without_newer(config):
        return {key: value for key, value in config.items() if value or key not in NEWER_ARGUMENTS}

    with zipfile.ZipFile(path) as file:
        members = {name: file.read(name) for name in file.namelist()}
    config = json.loads(members["config.json"], object_hook=without_newer)
    members["config.json"] = json.dumps(config)
    with zipfile.ZipFile(path, "w") as file:
        for name, content in members.items():
            file.writestr(name, content)

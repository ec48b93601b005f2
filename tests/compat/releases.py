"""The fixtures of earlier releases, which write_fixtures.py has made."""

import pathlib
import zipfile

from tfdist._compat.keras_version import KERAS_3

FIXTURES = pathlib.Path(__file__).parent / "fixtures"
RELEASES = sorted({path.name.partition("-")[0] for path in FIXTURES.glob("*.zip")})


def archive(release, *, keras_3=KERAS_3):
    return zipfile.ZipFile(FIXTURES / f"{release}-keras{3 if keras_3 else 2}.zip")


def unpack(release, folder, *, keras_3=KERAS_3):
    """Copies what a release has written into a folder, and returns that."""
    with archive(release, keras_3=keras_3) as file:
        file.extractall(folder)
    return pathlib.Path(folder)

"""Data that a script downloads and unpacks, on all ranks at once."""

import os
import tarfile

import keras
import numpy as np
import pytest

from tests.support.harness import Layout, on_ranks
from tfdist import HierarchicalStrategy
from tfdist._compat.keras_version import KERAS_3


def archive():
    """One of a folder with files."""
    os.makedirs("made/flowers/rose", exist_ok=True)
    for number in range(200):
        np.save(f"made/flowers/rose/{number}.npy", np.arange(2000))
    with tarfile.open("flowers.tar.gz", "w:gz") as file:
        file.add("made/flowers", "flowers")


@pytest.mark.slow
@on_ranks(Layout(3, 1, "mpi"))
def test_nobody_sees_a_part_of_a_file():
    strategy = HierarchicalStrategy()
    seen = []
    with strategy.chief_first():
        seen.append(os.path.exists("flowers.tar.gz"))
        if not seen[0]:
            archive()
    assert seen == [strategy.rank > 0]
    os.makedirs("cache", exist_ok=True)  # else Keras takes a folder that all tests share
    for _ in range(3):  # Keras unpacks each time
        origin = f"file://{os.path.abspath('flowers.tar.gz')}"
        folder = keras.utils.get_file(
            "flowers.tar.gz", origin=origin, untar=True, cache_dir=os.path.abspath("cache")
        )
        rose = os.path.join(folder, "flowers/rose" if KERAS_3 else "rose")
        for number in range(200):
            assert np.load(os.path.join(rose, f"{number}.npy")).sum() == 1999000
    with strategy.chief_first():  # all have unpacked
        pass
    assert not [name for name in os.listdir(os.path.dirname(folder)) if name.startswith(".")]

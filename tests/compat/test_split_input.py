"""Release 1.3.0 gave the ranks other shares of the data."""

import tempfile

import pytest

import tfdist
from tests.compat.releases import unpack
from tests.compat.split_input import SAMPLES, train
from tests.support.harness import Layout, on_ranks
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import CheckpointError


@pytest.mark.skipif(not KERAS_3, reason="Keras 3 has written the checkpoint")
@on_ranks(Layout(2, 1, "mpi"))
def test_its_checkpoint_from_within_an_epoch_resumes_on_request():
    tfdist.distribute(shard_input=True)
    folder = unpack("split_input/1.3.0", tempfile.mkdtemp())
    with pytest.raises(CheckpointError, match="read this input in another order"):
        train(folder)
    model, batches = train(folder, allow_changes=True)
    assert batches.sizes(0) == [6] * 5
    assert batches.samples(1) == list(range(SAMPLES))
    assert int(model.optimizer.iterations.numpy()) == 16

"""Release 1.3.0 gave the ranks other shares of the data."""

import tempfile

import pytest

import tfdist
from tests.compat.releases import unpack
from tests.compat.split_input import SAMPLES, train
from tests.support.data.counting import logged_lines
from tests.support.harness import Layout, on_ranks
from tfdist._compat.keras_version import KERAS_3


@pytest.mark.skipif(not KERAS_3, reason="Keras 3 has written the checkpoint")
@on_ranks(Layout(2, 1, "mpi"))
def test_its_checkpoint_from_within_an_epoch_resumes_with_a_warning():
    strategy = tfdist.distribute(shard_input=True)
    lines = logged_lines()
    model, batches = train(unpack("split_input/1.3.0", tempfile.mkdtemp()))
    assert batches.sizes(0) == [6] * 5
    assert batches.samples(1) == list(range(SAMPLES))
    assert int(model.optimizer.iterations.numpy()) == 16
    assert sum("read this input in another order" in line for line in lines) == strategy.is_chief

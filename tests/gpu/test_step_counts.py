"""Bounds what a compiled step asks of a GPU beyond plain Keras's; with `-s`, prints a table."""

import numpy as np

import tfdist
from tests.gpu import step_counts
from tests.gpu.launch import in_plain_process, needs_emulator, on_gpus
from tests.support.harness import Layout
from tests.support.references import cached

HEADER = (
    "| Model | Buckets | Kernel launches | Bytes copied on the GPU | NCCL calls "
    "| Copies to the host | Host waits |\n|---|---|---|---|---|---|---|"
)
METRIC_BYTES = 16
STATISTICS_BYTES = {"batch norm": 8 * 4 * step_counts.WIDTH}


def train_distributed():
    strategy = tfdist.distribute(fusion_bytes=step_counts.FUSION_BYTES, sync_batch_norm=False)
    return step_counts.train_all(strategy.size)


def check_bounds(name, ours, plain):
    num_buckets = step_counts.NUM_BUCKETS[name]
    assert ours.launches <= plain.launches + 4 * num_buckets + 4
    assert ours.copied_bytes <= plain.copied_bytes + METRIC_BYTES + STATISTICS_BYTES.get(name, 0)
    # The custom step updates its metrics after the weights.
    assert ours.nccl_calls == num_buckets + (name == "custom step")
    assert ours.copies_to_host == plain.copies_to_host
    assert ours.host_waits <= plain.host_waits + 2 * ours.nccl_calls


@needs_emulator
def test_step_counts_stay_close_to_those_of_plain_keras():
    ranks = on_gpus(Layout(2, 1, "tensorflow"), train_distributed)
    references = cached(
        "step counts", lambda: in_plain_process(step_counts.train_all, 1, on_gpu=True)
    )

    print(f"tfdist on 2x1 GPUs, and plain Keras in parentheses:\n{HEADER}")
    for name, (plain, _) in references.items():
        cells = map("{} ({})".format, ranks[0][name][0], plain)
        print(f"| {name} | {step_counts.NUM_BUCKETS[name]} | {' | '.join(cells)} |")

    for results in ranks:
        for name, (counts, values) in results.items():
            plain, expected = references[name]
            for value, reference in zip(values, expected, strict=True):
                np.testing.assert_allclose(value, reference, atol=1e-5)
            check_bounds(name, counts, plain)

"""Scripts see the samples of a plain process, before and after `fit` and `predict`.

TFDIST_TEST_CHAINS sets the number of chains, of which a script has two, and
TFDIST_TEST_FIRST_SEED the first script.
"""

import functools
import os

import numpy as np
import pytest

import tfdist
from tests.data.random_chains import identity_model, run_plain_scripts, run_script
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tfdist.errors import RankMismatchError

NUM_SCRIPTS = int(os.environ.get("TFDIST_TEST_CHAINS", "20")) // 2
FIRST_SEED = int(os.environ.get("TFDIST_TEST_FIRST_SEED", "0"))
# In these scripts, plain Keras stops reading just before a cache is complete.
INCOMPLETE_CACHES = (3, 4, 22, 27, 83)
SEEDS = sorted({*range(FIRST_SEED, FIRST_SEED + NUM_SCRIPTS), *INCOMPLETE_CACHES})


def first_difference(actual, expected):
    for index, (ours, plain) in enumerate(zip(actual, expected, strict=True)):
        if len(ours) != len(plain) or not np.allclose(ours, plain, rtol=1e-5):
            return f"pass {index} read {ours[:5]}, not {plain[:5]}"
    return ""


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), timeout_s=120 + 6 * NUM_SCRIPTS)
def test_random_chains_yield_the_samples_of_a_plain_process():
    rank = tfdist.distribute().rank
    references = {}
    # Each rank computes one half, and then finds the other in the cache.
    for half in (rank, 1 - rank):
        seeds = SEEDS[half::2]
        compute = functools.partial(run_plain_scripts, seeds)
        references |= plain_reference(("random chains", seeds), compute)

    model = identity_model()
    failures = []
    for seed, (description, expected) in sorted(references.items()):
        try:
            _, actual = run_script(seed, model, os.environ["TMPDIR"])
            difference = first_difference(actual, expected)
        except RankMismatchError as error:
            difference = str(error)[:60]
        if difference:
            failures.append(f"{description}: {difference}")
    assert not failures, "\n".join(failures)

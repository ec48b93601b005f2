"""Diagnosis of input errors: why reading failed, and why ranks have read different data."""

import json
import re
from collections.abc import Mapping, Sequence

from tfdist.cluster.settings import differences

NUMBER_BITS = 20
"""The number of low bits of a fingerprint that hold the number of the batch.

The higher bits depend on the samples; see `fingerprint`.
"""

# Likely causes, in the order in which they are tried. `_DIFFERENT` applies where a fact differs
# between ranks. After it, `_PRESENT` applies where a fact is true on any rank.
_DIFFERENT = {
    "shard": (
        "it was split by `.shard`, and tfdist shards it again. Remove `.shard`, or declare the "
        "data as this rank's own: options.experimental_distribute.auto_shard_policy = "
        "tf.data.experimental.AutoShardPolicy.OFF"
    ),
    "shuffle seeds": (
        "it is shuffled with a different seed on each rank. Create the strategy before the "
        "dataset, so that all ranks draw the same seeds, or pass a seed: shuffle(..., seed=1), "
        "image_dataset_from_directory(..., seed=1)"
    ),
    "files, sorted": "the files differ. Check that they were copied to every host",
    "files": (
        "the files are listed in a different order. Sort the list: sorted(os.listdir(...)), "
        "list_files(..., shuffle=False)"
    ),
    "lookups": (
        "a function looks up other integers, such as the numbers of classes. Build its table or "
        "array from a sorted list: sorted(os.listdir(...)), not a set"
    ),
    "records": (
        "files with the same name have other contents. Write them once, and copy them to every host"
    ),
    "caches": (
        "a rank has lost its cache file, and the others were written from other data. Start the "
        "job again, and all ranks fill new ones"
    ),
    "indices": (
        "the sampler of the DataLoader yields other indices. Let it draw from PyTorch's generator, "
        "or seed its own identically on all ranks"
    ),
    "first samples": (
        "the same index gives other samples. Sort what the dataset lists, such as files and "
        "classes, and seed what shuffles it identically on all ranks"
    ),
    "samples": (
        "the dataset has shuffled its samples differently on each rank, or augments them with a "
        "generator that tfdist cannot seed. Draw from np.random, or from a generator that is an "
        'attribute of the dataset; if only the augmentation differs, pass check_input="off"'
    ),
    "cores": (
        "the cycle length of `interleave` depends on the host's cores. Set it: interleave(..., "
        "cycle_length=16)"
    ),
    "elements": (
        "its length differs between ranks. Check that the files were copied to every host. If the "
        "script splits the data by rank, remove that, or state it with AutoShardPolicy.OFF"
    ),
}
_READABLE = ("shuffle seeds", "cores", "elements")  # a fingerprint means nothing to a reader
_PRESENT = {
    "not in order": (
        "it is read with deterministic=False, so its order depends on timing. Remove that, or "
        "pass deterministic=True"
    ),
    "snapshot": (
        "some ranks write a snapshot while others read one back, in another order. Write it before "
        "training, on every host, or use `cache`"
    ),
    "Python": (
        "it comes from Python code that yields different samples on each rank. Seed that code, "
        "sort what it lists, and do not iterate over sets. If only its augmentation differs, pass "
        'check_input="off"'
    ),
    "drawn in parallel": (
        "functions draw random numbers in parallel, in any order. Remove num_parallel_calls, "
        "seed each sample "
        'with tfdist.data.augment, or allow samples to differ: check_input="off"'
    ),
}
_LABELS = (
    "the labels or other arrays beside the file names differ. Number the classes by a sorted list: "
    "sorted(os.listdir(...)), not a set"
)
_REREAD = (
    "ranks have read ahead by different amounts in an earlier pass over shuffle(...).repeat(). "
    "Create that dataset anew for each `fit`, and do not both shuffle and repeat validation data"
)
LIKELY_CAUSES = (
    "a split, shuffle or augmentation has no seed, or columns or words come from a set, whose "
    "order differs between processes. Create the strategy before the data, so that all ranks draw "
    "the same random numbers; seed your own generators, as in np.random.default_rng(0); and sort "
    "sets. A generator that `fit` has read is ahead on rank 0, so create a new one. "
    "Pass all of the data on all ranks, since each takes its own shard. If only the "
    'augmentation differs, pass check_input="off"'
)
_ELSE = f"its source arrays differ, since {LIKELY_CAUSES}"
_NOT_THE_REASON = ("Graph execution error", "Detected at", "<stack", " ", "\t")


def explain_difference(fingerprints: Sequence[int], facts: Sequence[str]) -> str:
    """Says which ranks have read different data, and how to fix it.

    Both arguments have one item for each rank. A rank's fingerprint covers all that the rank has
    read, and is 0 if it has read nothing. A rank's facts are the result of `facts_of` for its
    dataset, as JSON.
    """
    ranks: dict[int, list[int]] = {}
    for rank, fingerprint in enumerate(fingerprints):
        if fingerprint:
            ranks.setdefault(fingerprint, []).append(rank)
    batch = min(fingerprint % 2**NUMBER_BITS for fingerprint in ranks)
    groups = " and ".join("rank " + ", ".join(map(str, group)) for group in ranks.values())
    return (
        "All ranks must read the same samples in the same order, since each takes its shard of "
        f"each batch. Received: different samples on {groups}, seen at batch {batch} of the "
        f"dataset. Most likely {likely_cause(list(map(json.loads, facts)))}."
    )


def likely_cause(facts: Sequence[Mapping[str, object]]) -> str:
    """Returns the cause that the facts of the ranks point to, and its fix."""
    for name, cause in _DIFFERENT.items():
        if len({json.dumps(rank_facts.get(name)) for rank_facts in facts}) > 1:
            if name not in _READABLE:
                return cause
            values = [{name: rank_facts.get(name)} for rank_facts in facts]
            return f"{cause} ({'; '.join(differences(values))})"

    if len({rank_facts.get("arrays") for rank_facts in facts}) > 1:
        return _LABELS if all("files" in rank_facts for rank_facts in facts) else _ELSE
    for name, cause in _PRESENT.items():
        if any(rank_facts.get(name) for rank_facts in facts):
            return cause
    starts = {(one.get("first rows"), one.get("first numbers")) for one in facts}
    if len(starts) == 1 and any(rank_facts.get("reread") for rank_facts in facts):
        return _REREAD
    return _ELSE


def reads_data(message: str) -> bool:
    """Returns whether a TensorFlow error comes from a dataset iterator, and not from a barrier."""
    return "IteratorGetNext" in message and "RankMismatchError" not in message


def reason_of(message: str) -> str:
    r"""Returns the cause in a TensorFlow error message, without its stack trace and node names.

    Example:
        >>> reason_of(
        ...     "Graph execution error:\n\nDetected at node x\n"
        ...     "{{node x}} assertion failed: [a]\n\t [[IteratorGetNext]]"
        ... )
        'assertion failed: [a]'
    """
    lines = re.sub(r"\{\{.*?\}\} ?", "", message).splitlines()
    reason = " ".join(line for line in lines if line and not line.startswith(_NOT_THE_REASON))
    return reason or message

"""What went wrong where data was read, and why ranks have read different data, as far as it can be told."""

import json
import re
from collections.abc import Sequence
from typing import Any

from tfdist.cluster.settings import differences

NUMBER_BITS = 20
"""The last bits of a mark are the number of the batch; the others depend on all rows until then."""

# What is looked for in the facts of the ranks, in this order: a fact that differs, or one that is there, and what to say.
_DIFFERENT = {
    "shard": "it was cut by `.shard`, and each rank takes its rows of what it is given. Leave `.shard` out, or say that the data "
    "is this rank's own: options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF",
    "shuffle seeds": "it is shuffled by another seed on each rank. Make the strategy before the dataset, so that all ranks draw "
    "the same seeds, or give a seed: shuffle(..., seed=1), image_dataset_from_directory(..., seed=1)",
    "files, sorted": "the files differ. Look whether they were copied to every host",
    "files": "the files are listed in another order. Sort the list: sorted(os.listdir(...)), list_files(..., shuffle=False)",
    "cores": "`interleave` takes as many files in turns as the host's cores let it. Say how many: interleave(..., cycle_length=16)",
    "elements": "it has not the same length everywhere. Look whether the files were copied to every host",
}
_PRESENT = {
    "not in order": "it is read with deterministic=False, in the order in which rows happen to be ready. Leave that out, or say "
    "deterministic=True",
    "Python": "it comes from Python code, which gives other rows on each rank. Give that code a seed of its own, sort what it "
    "lists, and iterate over no set",
    "drawn in parallel": "functions draw random numbers in parallel, in any order. Leave out num_parallel_calls, give rows a seed "
    'by tfdist.data.augment, or say that rows may differ: check_input="off"',
}
_ELSE = (
    "the arrays that it was made of differ. Give all ranks the whole arrays, since each takes its rows. Make the strategy before "
    "them, so that all ranks draw the same random numbers, and give a generator of your own a seed, the same on all ranks: "
    "np.random.default_rng(0)"
)
_NOT_THE_REASON = ("Graph execution error", "Detected at", "<stack", " ", "\t")


def explain_difference(marks: Sequence[int], facts: Sequence[str]) -> str:
    """Says who has read something else, and what to do.

    The marks are of what each rank has read until now (see `GlobalInput`), 0 if nothing; the facts what its dataset is, as JSON.
    """
    known = [json.loads(each) for each in facts]
    ranks: dict[int, list[int]] = {}
    for rank, mark in enumerate(marks):
        if mark:
            ranks.setdefault(mark, []).append(rank)
    batch = min(mark % 2**NUMBER_BITS for mark in ranks)
    groups = " and ".join("rank " + ", ".join(map(str, group)) for group in ranks.values())
    return (
        "All ranks must read the same rows in the same order, since each takes its part of each batch. Received: other rows on "
        f"{groups}, seen at batch {batch} of the dataset. Most likely {likely_cause(known)}."
    )


def likely_cause(facts: Sequence[dict[str, Any]]) -> str:
    """The cause that the facts of the ranks speak for, and what to write instead."""
    for name, cause in _DIFFERENT.items():
        if len({json.dumps(each.get(name)) for each in facts}) > 1:
            if name == "shard" or "files" in name:  # marks of files mean nothing to a reader
                return cause
            return f"{cause} ({'; '.join(differences([{name: each.get(name)} for each in facts]))})"
    return next((cause for name, cause in _PRESENT.items() if any(each.get(name) for each in facts)), _ELSE)


def reads_data(message: str) -> bool:
    """Whether an error of TensorFlow's comes from an iterator of a dataset, and was not explained yet."""
    return "IteratorGetNext" in message and "RankMismatchError" not in message and "cannot read batch" not in message


def reason_of(message: str) -> str:
    r"""The line that says what was wrong, out of TensorFlow's account of where.

    Example:
        >>> reason_of("Graph execution error:\n\nDetected at node x\n{{node x}} assertion failed: [a]\n\t [[IteratorGetNext]]")
        'assertion failed: [a]'
    """
    lines = re.sub(r"\{\{.*?\}\} ?", "", message).splitlines()
    return " ".join(line for line in lines if line and not line.startswith(_NOT_THE_REASON)) or message

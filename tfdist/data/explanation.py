"""Writes the text of `strategy.explain_input`, which says how an input would be distributed."""

import dataclasses

import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.comm.process_group import group_of
from tfdist.data.analysis.chain import kind_of, reads_tfrecord_files, sources
from tfdist.data.causes import Reason, Unsplit
from tfdist.data.route import choose_route, describe, Facts, Kind, Route
from tfdist.data.routing import facts_of_call, global_input, kind_of_input, with_dataset
from tfdist.data.sharding_plan import explain_plan
from tfdist.data.split.pipeline import split_pipeline
from tfdist.data.split.share import CannotSplitError
from tfdist.data.table import name_of
from tfdist.data.tracker import inputs_of
from tfdist.errors import ArgumentTypeError

_MAY_FALL_BACK = (
    "Every rank then runs it, so seed it alike on all. If `fit` cannot split it, it logs why, and "
    "rank 0 reads all of it."
)


def explain_input(x: object, strategy: tf.distribute.Strategy) -> str:
    """Describes the route that an input would take in `fit`, without communicating."""
    if isinstance(x, tf.distribute.DistributedDataset):
        return "The script has distributed this dataset. Pass the original one to see how."
    facts = _facts_of_fit(x, strategy)
    world = group_of(strategy).world
    if choose_route(facts).route is Route.SPLIT:
        if facts.kind in (Kind.PY_DATASET, Kind.LOADER):
            return f"{describe(choose_route(facts), facts.kind)} {_MAY_FALL_BACK}"
        try:
            if facts.kind is Kind.GENERATOR:
                raise CannotSplitError(Unsplit.GENERATOR)
            return explain_split(x, world)
        except CannotSplitError as error:
            facts = dataclasses.replace(facts, why_unsplit=error.reason)

    choice = choose_route(facts)
    if facts.kind is not Kind.DATASET or choice.route not in (Route.SHARDS, Route.GLOBAL_BATCHES):
        return describe(choice, facts.kind)
    lines = [_introduce(reason) for reason in choice.reasons]
    return "\n".join([*lines, explain_plan(global_input(x, facts, strategy).plan, world.size)])


def _facts_of_fit(x: object, strategy: tf.distribute.Strategy) -> Facts:
    inputs = inputs_of(strategy)
    kind = kind_of_input(x)
    parts = tf.nest.flatten(x)
    if kind is Kind.ARRAYS and not (parts and all(hasattr(part, "shape") for part in parts)):
        raise ArgumentTypeError(
            "`explain_input` takes what `fit` takes as `x`: arrays, a dataset, a generator, a "
            "PyDataset or a loader.",
            dataset=type(x).__name__,
        )
    facts = dataclasses.replace(
        facts_of_call(kind, None, strategy),
        method="fit",
        is_argument=True,
        is_of_clients=bool(inputs.sync and inputs.sync.has_client_data),
        is_undivided=inputs.trains_on_whole_batches,
        needs_global_batches=inputs.shards_may_change or bool(inputs.first_stages),
    )
    return with_dataset(facts, x) if kind is Kind.DATASET else facts


def _introduce(reason: Reason) -> str:
    if isinstance(reason.cause, Unsplit):
        return f"Despite `shard_input`, the data is not split. {reason.with_remedy()}"
    return f"Every rank runs this dataset's Python code. {reason.with_remedy()}"


def explain_split(dataset: tf.data.Dataset, world: World) -> str:
    """Describes which part of a dataset each rank reads under `shard_input`.

    Raises `CannotSplitError` if the dataset cannot be split among the ranks.
    """
    with tf.device("CPU:0"):
        share = split_pipeline(dataset, world)
    originals = set(sources(dataset))
    kinds = [kind_of(source) for source in sources(share.dataset) if source in originals]
    # Omit `from_tensor_slices`: it costs nothing, and file readers create one that the user has not
    # written.
    repeated = [name_of(kind) for kind in kinds if kind != "tensor_slice"]
    verb = "reads" if share.readers_per_file == 1 else "keeps"
    unit = "whole batches" if share.layout.batch_size is None else "its shard of each batch"
    line = f"With `shard_input`, each rank {verb} 1/{world.size} of the data, and makes {unit}."
    if share.readers_per_file > 1:
        line += (
            f" Each file is read by {share.readers_per_file} ranks, which split its records, since "
            "a rank's own files would not mix as well."
        )
        if reads_tfrecord_files(dataset):
            line += " With `tfdist.data.records`, each reads only its own."
    if repeated:
        line += f" All ranks run {', '.join(dict.fromkeys(reversed(repeated)))} in full."
    return line

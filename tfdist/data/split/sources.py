"""Decides whether the input of a Keras method is split at its source."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator

import tensorflow as tf

from tfdist._compat.calls import (
    Call,
    current_call,
    forbids_reading_ahead,
    is_running,
    is_torch_loader,
    is_trained_on,
)
from tfdist._compat.keras_version import keras
from tfdist.cluster.notice import notice
from tfdist.cluster.world import World
from tfdist.comm.process_group import group_of, is_ours
from tfdist.data.analysis.chain import (
    calls_python,
    kind_of,
    operations,
    sources,
    without_read_ahead,
)
from tfdist.data.batches import count_samples
from tfdist.data.causes import Reason, Unsplit
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.datasets.global_input import GlobalInput
from tfdist.data.datasets.per_rank import is_per_rank, is_presharded
from tfdist.data.datasets.rebuild import on_element
from tfdist.data.split.dataset import SplitDataset, SplitInput
from tfdist.data.split.generators import common_seed, seeded, seeded_by_rank
from tfdist.data.split.pipeline import split_pipeline
from tfdist.data.split.share import CannotSplitError, InputLayout, Share
from tfdist.spmd.rules.keras_layers import is_per_sample_model
from tfdist.spmd.rules.keras_losses import is_per_sample_function, is_per_sample_loss

_log = logging.getLogger(__name__)
_POLICY = tf.data.experimental.AutoShardPolicy
_SAME_DRAWS = (
    "If a Python function with `stateful=False` draws random numbers, all ranks draw the same ones "
    "for their shards of this input. In that case, remove `stateful=False`."
)


def splitting_call(strategy: tf.distribute.Strategy) -> Call | None:
    """Returns the running Keras method, if its input should be split; `predict` needs its order."""
    if not is_ours(strategy) or not strategy.extended.runner.options.shard_input:
        return None
    call = current_call()
    if call is None or not is_running() or call.method not in ("fit", "evaluate"):
        return None
    return call if group_of(strategy).size > 1 else None


def check_reads_all(call: Call, num_batches: int | None) -> None:
    """Raises `CannotSplitError` if the order decides which samples a Keras method sees."""
    if call.method == "evaluate":
        name = "steps"
    else:
        name = "steps_per_epoch" if is_trained_on(call) else "validation_steps"
    steps = call.arguments.get(name)
    if steps is not None and steps > 0 and steps != num_batches:
        raise CannotSplitError(Unsplit.ENDS_EARLY, name)


def check_order(call: Call, *, keeps_order: bool) -> None:
    """Raises `CannotSplitError` if a model needs the order of batches that a split would change."""
    layers = call.model._flatten_layers()
    if not keeps_order and any(getattr(layer, "stateful", False) is True for layer in layers):
        raise CannotSplitError(Unsplit.STATEFUL_MODEL)


@contextlib.contextmanager
def splitting_python(strategy: tf.distribute.Strategy) -> Iterator[None]:
    """Encloses an attempt to split a Python source, of which Keras then makes a dataset."""
    try:
        yield
    except CannotSplitError as error:
        strategy.extended.runner.inputs.python_layout = error.reason


def split_dataset(
    dataset: tf.data.Dataset, strategy: tf.distribute.Strategy
) -> SplitDataset | None:
    """Returns the distributed dataset under `shard_input`, or None if the default applies."""
    inputs = strategy.extended.runner.inputs
    python_layout, inputs.python_layout = inputs.python_layout, None
    call = splitting_call(strategy)
    if call is None or not _has_default_policy(dataset) or is_presharded(dataset):
        return None

    world = group_of(strategy).world
    reads_ahead = python_layout is None or not forbids_reading_ahead(call)
    if not reads_ahead:
        dataset = without_read_ahead(dataset)
    try:
        with tf.device("CPU:0"):
            share = _share_of(dataset, python_layout, call, strategy)
    except CannotSplitError as error:
        data = "training" if is_trained_on(call) else "evaluation"
        line = f"Despite `shard_input`, each rank reads all of the {data} data, since "
        line += f"{error.reason.with_remedy()}."
        if world.rank == 0 and line not in inputs.notices:
            inputs.notices.add(line)
            notice(_log, "%s See docs/training/shard_input.md.", line)
        return None
    layout = share.layout
    may_mix = layout.batch_size is None and layout.is_shuffled and is_trained_on(call)
    may_mix = may_mix and _is_per_sample(call.model)
    return SplitDataset(SplitInput(dataset, share, world, may_mix, reads_ahead), strategy)


def _has_default_policy(dataset: tf.data.Dataset) -> bool:
    """Keras gives arrays the policy DATA; a rank gathers only its own rows of them anyway."""
    policy = dataset.options().experimental_distribute.auto_shard_policy
    return policy != _POLICY.DATA and not is_per_rank(dataset)


def _share_of(
    dataset: tf.data.Dataset,
    python_layout: InputLayout | Reason | None,
    call: Call,
    strategy: tf.distribute.Strategy,
) -> Share:
    if isinstance(python_layout, Reason):
        raise CannotSplitError(*python_layout)
    if python_layout is not None:
        has_samples = on_element(lambda batch: count_samples(batch) > 0, dataset)
        return Share(dataset.filter(has_samples), python_layout)

    share = split_pipeline(dataset, group_of(strategy).world, strategy._coordinator.gather)
    layout = share.layout
    check_order(call, keeps_order=layout.keeps_order)
    if layout.keeps_order:
        return share
    num_batches = int(dataset.cardinality()) if layout.keeps_length else None
    if not is_trained_on(call) or not (layout.keeps_length or layout.repeats):
        check_reads_all(call, num_batches)
    if not is_trained_on(call) and layout.drops_remainder:
        raise CannotSplitError(Unsplit.DROPS_REMAINDER)
    return share


def _is_per_sample(model: keras.Model) -> bool:
    """Returns whether it cannot matter to a model which samples share a batch."""
    for loss in filter(None, tf.nest.flatten(getattr(model, "loss", None))):
        function = keras.losses.get(loss)
        if not is_per_sample_function(function) and not is_per_sample_loss(function, None):
            return False
    return is_per_sample_model(model)


def input_seeds(dataset: object, call: Call | None) -> contextlib.AbstractContextManager[None]:
    """Returns the context for an epoch's steps, in which Python code augments by rank.

    This is a collective: every rank must enter it.
    """
    if call is None or not isinstance(dataset, RankDataset):
        return contextlib.nullcontext()
    x = call.arguments.get("x")
    if is_torch_loader(x) or not _augments_by_rank(dataset):
        return contextlib.nullcontext()
    group = group_of(dataset._strategy)
    if call.method == "fit":
        return seeded_by_rank(x, group)
    # A callback may evaluate within an epoch, whose generators must then continue.
    return seeded(x, common_seed(group), group.rank)


def _augments_by_rank(dataset: RankDataset) -> bool:
    """Returns whether ranks call Python for their own samples, and may each draw other numbers."""
    source = dataset._source
    if isinstance(dataset, SplitDataset):
        return calls_python(source.common_dataset)
    strategy = dataset._strategy
    if splitting_call(strategy) is None or not isinstance(source, GlobalInput):
        return False

    # After a fallback, a function with `stateful=False` still maps only this rank's samples.
    own = [part.node.dataset for part in source.plan.walk() if part.scope == "local"]
    if not any("PyFunc" in op.type for part in own for op in operations(part)):
        return False
    # What all ranks run may shuffle with the same generators.
    if not any(calls_python(node.dataset) for node in source.plan.global_nodes()):
        return True
    notices = strategy.extended.runner.inputs.notices
    if source.world.rank == 0 and _SAME_DRAWS not in notices:
        notices.add(_SAME_DRAWS)
        _log.warning(_SAME_DRAWS)
    return False


def explain_split(dataset: tf.data.Dataset, world: World, default: str) -> str:
    """Describes how `fit` reads a dataset under `shard_input`; `default` is how it does without."""
    if not _has_default_policy(dataset):
        return default
    try:
        with tf.device("CPU:0"):
            share = split_pipeline(dataset, world)
    except CannotSplitError as error:
        why = error.reason.with_remedy()
        return f"Despite `shard_input`, each rank reads all of the data, since {why}.\n{default}"
    originals = set(sources(dataset))
    repeated = [kind_of(source) for source in sources(share.dataset) if source in originals]
    # It costs nothing, and readers of files create one that the user has not written.
    repeated = [kind for kind in repeated if kind != "tensor_slice"]
    verb = "reads" if share.readers_per_file == 1 else "keeps"
    unit = "whole batches" if share.layout.batch_size is None else "its shard of each batch"
    line = f"With `shard_input`, each rank {verb} 1/{world.size} of the data, and makes {unit}."
    if share.readers_per_file > 1:
        line += (
            f" Each file is read by {share.readers_per_file} ranks, which split its records, since "
            "a rank's own files would not mix as well."
        )
    if repeated:
        line += f" All ranks run {', '.join(dict.fromkeys(reversed(repeated)))} in full."
    return line

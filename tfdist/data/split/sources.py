"""The entry point of `shard_input`: splits the input of `fit` or `evaluate` at its source.

A split may change the order of the samples. This module also refuses a split where the running
method depends on that order, as when `evaluate(steps=10)` reads only the first batches.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from typing import cast

import tensorflow as tf

from tfdist._compat.calls import (
    Call,
    current_call,
    forbids_reading_ahead,
    is_torch_loader,
    is_trained_on,
)
from tfdist.cluster.notice import notice
from tfdist.comm.process_group import group_of
from tfdist.data.analysis.chain import (
    calls_python,
    operations,
    reads_tfrecord_files,
    without_read_ahead,
)
from tfdist.data.batches import count_samples
from tfdist.data.causes import Unsplit
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.datasets.global_input import GlobalInput
from tfdist.data.datasets.rebuild import on_element
from tfdist.data.split.dataset import SplitDataset, SplitInput
from tfdist.data.split.generators import common_seed, seeded, seeded_by_rank
from tfdist.data.split.models import evaluates_any_batches, is_per_sample
from tfdist.data.split.pipeline import split_pipeline
from tfdist.data.split.share import CannotSplitError, InputLayout, Share
from tfdist.data.tracker import inputs_of, InputTracker

_log = logging.getLogger(__name__)


def check_reads_all(call: Call, num_batches: int | None) -> None:
    """Raises `CannotSplitError` if a Keras method's number of steps may not cover one whole pass.

    The order would then decide which samples the method sees.
    """
    if call.method == "evaluate":
        name = "steps"
    else:
        name = "steps_per_epoch" if is_trained_on(call) else "validation_steps"
    steps = call.arguments.get(name)
    if steps is not None and steps > 0 and steps != num_batches:
        raise CannotSplitError(Unsplit.ENDS_EARLY, name)


def check_order(call: Call, *, keeps_order: bool) -> None:
    """Raises `CannotSplitError` if the model is stateful and the split changes the batch order."""
    layers = call.model._flatten_layers()
    if not keeps_order and any(getattr(layer, "stateful", False) is True for layer in layers):
        raise CannotSplitError(Unsplit.STATEFUL_MODEL)


def split_dataset(
    dataset: tf.data.Dataset, python_layout: InputLayout | None, strategy: tf.distribute.Strategy
) -> SplitDataset:
    """Returns the distributed dataset under `shard_input`.

    If Keras has made `dataset` from a Python source, that source is split already, and
    `python_layout` says how. Otherwise `python_layout` is None.

    Raises:
        CannotSplitError: If the batches might be worse than those of one process.
    """
    call = cast(Call, current_call())
    reads_ahead = python_layout is None or not forbids_reading_ahead(call)
    if not reads_ahead:
        dataset = without_read_ahead(dataset)
    with tf.device("CPU:0"):
        share = _share_of(dataset, python_layout, call, strategy)
    layout = share.layout
    may_mix = layout.batch_size is None and layout.is_shuffled and is_trained_on(call)
    may_mix = may_mix and is_per_sample(call.model)
    world = group_of(strategy).world
    if world.rank == 0:
        _report_shared_files(share, dataset, inputs_of(strategy))
    return SplitDataset(SplitInput(dataset, share, world, may_mix, reads_ahead), strategy)


def _share_of(
    dataset: tf.data.Dataset,
    python_layout: InputLayout | None,
    call: Call,
    strategy: tf.distribute.Strategy,
) -> Share:
    if python_layout is not None:
        has_samples = on_element(lambda batch: count_samples(batch) > 0, dataset)
        return Share(dataset.filter(has_samples), python_layout)

    split = functools.partial(
        split_pipeline, dataset, group_of(strategy).world, strategy._coordinator.gather
    )
    if not is_trained_on(call) and _has_one_shape(dataset) and evaluates_any_batches(call.model):
        with contextlib.suppress(CannotSplitError):
            return _checked(split(may_regroup=True), dataset, call)
    return _checked(split(), dataset, call)


def _has_one_shape(dataset: tf.data.Dataset) -> bool:
    return all(
        isinstance(spec, tf.TensorSpec) and spec.shape[1:].is_fully_defined()
        for spec in tf.nest.flatten(dataset.element_spec)
    )


def _checked(share: Share, dataset: tf.data.Dataset, call: Call) -> Share:
    """Returns the share; raises `CannotSplitError` if the Keras method needs the original order."""
    layout = share.layout
    check_order(call, keeps_order=layout.keeps_order)
    if layout.keeps_order:
        return share
    num_batches = int(dataset.cardinality()) if layout.keeps_length else None
    has_whole_epochs = (layout.keeps_length or layout.repeats) and not layout.mixes_passes
    if not (is_trained_on(call) and has_whole_epochs):
        check_reads_all(call, num_batches)
    if not is_trained_on(call) and layout.drops_remainder:
        raise CannotSplitError(Unsplit.DROPS_REMAINDER)
    return share


def _report_shared_files(share: Share, dataset: tf.data.Dataset, inputs: InputTracker) -> None:
    """Logs, once, a recommendation of `tfdist.data.records` if ranks read the same TFRecords."""
    line = (
        f"With `shard_input`, each file is read by {share.readers_per_file} ranks. With "
        "`tfdist.data.records`, each reads only its own records. See docs/training/records.md."
    )
    if share.readers_per_file > 1 and reads_tfrecord_files(dataset) and line not in inputs.notices:
        inputs.notices.add(line)
        notice(_log, "%s", line)


def input_seeds(dataset: object, call: Call | None) -> contextlib.AbstractContextManager[None]:
    """Returns a context for an epoch's steps, which seeds Python augmentation differently by rank.

    This is a collective: every rank must enter it.
    """
    if call is None or not isinstance(dataset, RankDataset):
        return contextlib.nullcontext()
    x = call.arguments.get("x")
    if is_torch_loader(x) or not _augments_by_rank(dataset, call):
        return contextlib.nullcontext()
    group = group_of(dataset._strategy)
    if call.method == "fit":
        return seeded_by_rank(x, group)
    # `seeded` restores the generators, since a callback may evaluate in the middle of an epoch.
    return seeded(x, common_seed(group), group.rank)


def _augments_by_rank(dataset: RankDataset, call: Call) -> bool:
    """Returns whether Python code sees only a rank's own samples, and may be seeded by rank."""
    source = dataset._source
    if isinstance(dataset, SplitDataset):
        return calls_python(source.common_dataset)
    is_asked = inputs_of(dataset._strategy).options.shard_input and call.method != "predict"
    if not is_asked or not isinstance(source, GlobalInput) or source.world.size == 1:
        return False
    # After a fallback, a function with `stateful=False` still maps only this rank's samples.
    # It never does beside stateful Python code, which needs equal generators: see `global_input`.
    own = [part.node.dataset for part in source.plan.walk() if part.scope == "local"]
    return any("PyFunc" in op.type for part in own for op in operations(part))

"""Splits a reader of files, such as `interleave(TFRecordDataset)`, among the ranks.

Giving each rank separate files saves the most reading. But files are often sorted by class, so a
rank with too few files would train on poorly mixed batches. The files are therefore divided into as
many groups as still mix well. The ranks of one group all read its files, and each keeps some of the
records.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.data.analysis.chain import (
    call_mapped,
    has_state,
    is_repeatable,
    operations,
)
from tfdist.data.causes import Unsplit
from tfdist.data.datasets.reapply import interleave_like, reapply
from tfdist.data.datasets.rebuild import no_autograph
from tfdist.data.sharding_plan import Node
from tfdist.data.split import caches, nodes, safety
from tfdist.data.split.part import Part, select
from tfdist.data.split.selection import Selection, take_turns
from tfdist.data.split.share import CannotSplitError
from tfdist.data.table import name_of, Split
from tfdist.plans.samples import file_groups

_KEEP_VALUES = (Split.ONE_TO_ONE, Split.ANY_SHARE, Split.BY_POSITION)


class FileSplitter:
    """Splits `flat_map`, `interleave` and similar readers.

    The argument `split` is a function that returns a rank's share of the reader's input, which is
    the list of files.
    """

    def __init__(
        self, world: World, gather: caches.Gather | None, split: Callable[[Node, Selection], Part]
    ) -> None:
        self._world = world
        self._gather = gather
        self._split = split

    def read(self, node: Node, selection: Selection) -> Part:
        """Returns this rank's share of a reader's records.

        The files are divided into groups, and the ranks of a group divide the group's records.
        """
        ops = operations(node.dataset)
        if any(op.type == "RepeatDataset" for op in ops):
            # A reader of endless datasets mixes them in equal parts, which an uneven split of the
            # datasets would distort.
            return select(node, selection)
        count = len(selection.runs)
        groups = self._count_groups(node, selection)
        if groups == count:
            return self._read_group(node, selection, groups)
        if has_state(node.dataset) or any(map(nodes.may_reorder, ops)):
            is_generator = safety.reads_generator(node)
            raise CannotSplitError(Unsplit.GENERATOR if is_generator else Unsplit.FEW_FILES)
        is_fixed = is_repeatable(node.dataset)
        if node.kind != "unbatch" and (groups > 1 or not is_fixed):
            if all(self._of_ranks(int(_has_distinct_names(node.inputs[0])))):
                return self._read_group(node, selection, groups)
            if not is_fixed:
                raise CannotSplitError(Unsplit.EQUAL_NAMES, name_of(node.kind))
        return select(node, selection)._replace(readers_per_file=count)

    def _count_groups(self, node: Node, selection: Selection) -> int:
        """Returns the largest number of file groups in which records mix as well as in one process.

        One process mixes the files that it has open, and the records in its shuffle buffer. A group
        needs twice that many files and twice that many records, or it would always hold the same
        few classes.

        For example, take 64 files of 1,000 records, with 4 files open and 8,000 records buffered. 4
        groups get 16,000 records each, which is enough. 8 groups would get too few, so on 8 ranks
        each file has two readers.
        """
        cycle = int(getattr(node.dataset, "_cycle_length", 1))
        if cycle == tf.data.AUTOTUNE:
            cycle = os.cpu_count() or 1
        # Without a shuffle, a rank makes whole batches, from as many files as one process.
        min_files = cycle * (2 if selection.buffered and cycle > 1 else 1)
        min_records = 2 * selection.buffered
        if not selection.mixes:
            min_files, min_records = 1, 0
        num_files = nodes.count_files(node.inputs[0])
        # If the ranks list different numbers of files, the first step reports that.
        if math.isinf(min_records) or len(set(self._of_ranks(num_files or 0))) > 1:
            return 1
        for groups in file_groups(num_files, len(selection.runs)):
            files = self._files_of_group(node, selection, groups).dataset
            has_enough = _has_at_least(files, min_files) and _has_at_least(
                self._records_of(node, files, None), int(min_records)
            )
            if all(self._of_ranks(int(has_enough))):
                return groups
        return 1

    def _of_ranks(self, value: int) -> list[int]:
        return self._gather("split files", value) if self._gather else [value]

    def _files_of_group(self, node: Node, selection: Selection, groups: int) -> Part:
        (files,) = node.inputs
        count = nodes.count_files(files)
        # Consecutive files mix as in one process. A shuffle of the files makes the choice random.
        sizes = map(len, np.array_split(np.arange(count), groups)) if count else (1,) * groups
        of_files = Selection(
            selection.index // (len(selection.runs) // groups),
            tuple(sizes),
            is_free=True,
            mixes=selection.mixes,
            shuffles=not count,
            buffered=0 if count else selection.buffered,
            may_fail=selection.may_fail,
        )
        return self._split(files, of_files)

    def _read_group(self, node: Node, selection: Selection, groups: int) -> Part:
        files = self._files_of_group(node, selection, groups)
        readers = len(selection.runs) // groups
        # The readers of a file are consecutive ranks, so that they share a host's page cache.
        of_records = Selection(selection.index % readers, (1,) * readers, shuffles=True)
        return files._replace(
            dataset=self._records_of(node, files.dataset, of_records if readers > 1 else None),
            is_exact=False,
            is_reordered=True,
            shared=(*files.shared, node) if readers > 1 else files.shared,
            readers_per_file=max(readers, files.readers_per_file),
        )

    def _records_of(
        self, node: Node, files: tf.data.Dataset, selection: Selection | None
    ) -> tf.data.Dataset:
        rank = self._world.rank
        if selection is None:
            return reapply(node, files, stream=rank)

        def own_records(file: object) -> tf.data.Dataset:
            # Offset the turns by the file's name: its position differs between ranks, since each
            # shuffles the files.
            return take_turns(call_mapped(node.dataset, file), selection, _offset_of(file))

        return interleave_like(node, files, own_records)


def _has_distinct_names(files: Node) -> bool:
    """Returns whether `_offset_of` is known to give each input of a reader a different offset.

    Inputs with equal offsets give their first records to the same rank. That happens, for example,
    if the only integer or string in an input is a class label.
    """
    if files.kind == "range":
        return True
    if files.kind == "tensor_slice":
        if not nodes.is_indexed(files) or not any(map(_is_name, files.dataset._tensors)):
            return False
        offsets = _hash_names(files.dataset._tensors).numpy()
        return len(np.unique(offsets)) == len(offsets)
    keeps_values = files.kind == "zip" or (
        files.kind != "map" and nodes.split_of(files) in _KEEP_VALUES
    )
    return keeps_values and any(map(_has_distinct_names, files.inputs))


def _offset_of(file: object) -> tf.Tensor:
    parts = tf.nest.flatten(file, expand_composites=True)
    return _hash_names([part[None] for part in parts if _is_name(part)])[0]


def _hash_names(arrays: list[tf.Tensor]) -> tf.Tensor:
    """Hashes each row's integers and file names, without folders, which differ between hosts."""
    names = [
        tf.strings.regex_replace(array, "(?s)^.*/", "") if array.dtype == tf.string else array
        for array in filter(_is_name, arrays)
    ]
    digests = tf.concat(list(map(tf.fingerprint, names)), 1)
    return tf.bitcast(tf.fingerprint(digests), tf.int64)


def _is_name(part: tf.Tensor) -> bool:
    return part.dtype == tf.string or part.dtype.is_integer


def _has_at_least(dataset: tf.data.Dataset, count: int) -> bool:
    if count <= 0 or int(dataset.cardinality()) >= count:
        return True
    try:
        marks = dataset.map(no_autograph(lambda *_: True)).take(count).batch(count)
        return any(len(batch) == count for batch in marks)
    except tf.errors.OpError:  # the first step reports it, unless the pipeline ignores it
        return False

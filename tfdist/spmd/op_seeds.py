"""Gives stateful random operations the seeds that they have in a step that runs per replica.

TensorFlow numbers the operations of a graph that have no seed of their own. Local replicas trace
into one graph, and take turns: each runs up to the next merge call, as in an optimizer's update.

```
                 draw  draw  update  draw
global trace     0     1             2
replica 0 of 2   0     1             4
replica 1 of 2   2     3             5
```
"""

import bisect
import dataclasses
import weakref

import tensorflow as tf


@dataclasses.dataclass
class _Numbering:
    """The seeds that a graph has handed out.

    Attributes:
        versions: The graph's version at each request for a seed.
        numbers: The number that each request got; None if it had a seed of its own.
        merges: The count at the start, and at each merge call.
        count: How many numbers were handed out.
    """

    versions: list[int] = dataclasses.field(default_factory=list)
    numbers: list[int | None] = dataclasses.field(default_factory=list)
    merges: list[int] = dataclasses.field(default_factory=lambda: [0])
    count: int = 0


_numberings: weakref.WeakKeyDictionary[tf.Graph, _Numbering] = weakref.WeakKeyDictionary()


def record_seed(*, is_numbered: bool) -> None:
    """Records that the next random operation of the current graph has taken its seed."""
    graph = tf.compat.v1.get_default_graph()
    numbering = _numberings.setdefault(graph, _Numbering())
    numbering.versions.append(graph.version)
    numbering.numbers.append(numbering.count if is_numbered else None)
    numbering.count += is_numbered


def record_merge_call() -> None:
    """Records that replicas would wait for each other at this point of the current graph."""
    numbering = _numberings.get(tf.compat.v1.get_default_graph())
    if numbering is not None:
        numbering.merges.append(numbering.count)


def op_seed(op: tf.Operation, replica: int, num_local: int) -> int:
    """Returns the `seed2` attribute of a local replica's copy of an operation."""
    seed: int = op.get_attr("seed2")
    numbering = _numberings.get(op.graph, _Numbering())
    index = bisect.bisect_left(numbering.versions, op._id)
    number = numbering.numbers[index - 1] if index else None
    # TensorFlow replaces the seeds (0, 0), and raw operations request none.
    if number is None or number != seed % (2**31 - 1) or not (seed or op.get_attr("seed")):
        return seed
    bounds = [*numbering.merges, numbering.count]
    turn = bisect.bisect_right(bounds, number)
    start, end = bounds[turn - 1 : turn + 1]
    return number + (num_local - 1) * start + replica * (end - start) or seed

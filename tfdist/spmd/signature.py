"""The language of sharding rules: which axes of an operation's inputs and outputs correspond.

A signature labels axes as an einsum does. The operation may be sharded along any one label: inputs
that have the label are sharded on it, and the others are replicated. An output that has the label
is sharded too, and one that lacks it is a partial result. An axis labeled None is never sharded.

```
matrix product   ik, kj -> ij       along i: sharded, replicated -> sharded
                                    along k: sharded, sharded    -> partial sum
softmax          i, None -> i, None
```
"""

import dataclasses
from collections.abc import Hashable, Mapping, Sequence
from typing import TypeAlias

from tfdist.spmd.placement import Batch, Partial, PER_REPLICA, Placement, REPLICATED, Shape, Sharded

Labels: TypeAlias = Sequence[Hashable]


@dataclasses.dataclass
class Layout:
    """The placements with which an operation runs.

    Attributes:
        inputs: The placement that each input is converted to.
        outputs: The resulting placements.
        batch: The batch along which the operation is sharded, if it is.
        local_sizes: For each input that is a shape, by input index: the positions in that shape
            where the batch size must be replaced by the shard's size.
    """

    inputs: list[Placement]
    outputs: list[Placement]
    batch: Batch | None = None
    local_sizes: Mapping[int, Sequence[int]] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass
class Signature:
    """The axis labels of one operation.

    Attributes:
        inputs: The labels of each input. Trailing inputs may be omitted, and are never sharded.
        outputs: The labels of each output.
        sizes: For inputs that are shapes: the label of each element.
        shape: The shape of the outputs, where it does not follow from equal labels.
        reduction: How the replicas' results are combined if an output lacks the sharded label:
            "Sum", "Mean", "Max", "Min", "Prod", "All" or "Any"; "PerReplica" if they are not
            combined.
        blocks: The number of blocks (see `Sharded`) of the outputs. Set only if the operation
            changes the length of the sharded axis; the signature then holds only for the inputs'
            current placements.
        is_costly: Whether replicated inputs are worth sharding again for this operation.
        is_random: Whether the operation draws random numbers. Drawing for a shard then gives other
            numbers than drawing for the batch and slicing.
        keeps_dims: Whether the operation must run with `keep_dims`.
        needs_check: Whether to check at run time that the operation does not mix samples.
        has_statistics: Whether a shard is normalized by its own statistics, and not the batch's.
    """

    inputs: Sequence[Labels]
    outputs: Sequence[Labels]
    sizes: Mapping[int, Labels] = dataclasses.field(default_factory=dict)
    shape: Shape | None = None
    reduction: str = "Sum"
    blocks: int | None = None
    is_costly: bool = False
    is_random: bool = False
    keeps_dims: bool = False
    needs_check: bool = False
    has_statistics: bool = False

    def label_of(self, index: int, axis: int) -> Hashable:
        """Returns the label of an input's axis; None if it cannot be sharded."""
        labels = self.inputs[index] if index < len(self.inputs) else ()
        return labels[axis] if axis < len(labels) else None

    def along(self, label: Hashable, batch: Batch, blocks: int, num_inputs: int) -> Layout:
        """Returns the layout that shards the operation along a label."""
        inputs: list[Placement] = [REPLICATED] * num_inputs
        for index, labels in enumerate(self.inputs):
            if label in labels:
                inputs[index] = Sharded(labels.index(label), batch, blocks)

        outputs: list[Placement] = []
        for labels in self.outputs:
            if label in labels:
                outputs.append(Sharded(labels.index(label), batch, self.blocks or blocks))
            elif self.reduction == "PerReplica":
                outputs.append(PER_REPLICA)
            elif self.reduction == "Mean":
                outputs.append(Partial(batch))
            else:
                outputs.append(Partial(batch, self.reduction))

        local_sizes = {}
        for index, labels in self.sizes.items():
            if label in labels:
                local_sizes[index] = [i for i, other in enumerate(labels) if other == label]
        return Layout(inputs, outputs, batch, local_sizes)

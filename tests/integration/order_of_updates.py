"""Finds reads and updates of a variable that TensorFlow may run in either order.

TensorFlow writes an edge from each read of a variable to the next update. Its optimizer takes away
those that longer paths make needless, and may take such a path away later. Weights are then read
before or after an update as it happens, which changes one run in many; the optimized graph shows it
in each.
"""

import contextlib
import functools
import itertools
import operator
from collections.abc import Iterator

from tensorflow.core.framework.graph_pb2 import GraphDef
from tensorflow.core.framework.node_def_pb2 import NodeDef
from tensorflow.python.eager import context

_WRITES = ("Assign", "ResourceApply", "ResourceScatter", "ResourceSparse", "ResourceStrided")


@contextlib.contextmanager
def unordered_updates() -> Iterator[list[str]]:
    """Yields a list that has, in the end, a line for each pair without an order in the functions
    that were first run in here.

    Raises:
        RuntimeError: If none of them updates a variable.
    """
    violations: list[str] = []
    with context.collect_graphs(optimized=True) as graphs:
        yield violations
    if not any(node.op.startswith(_WRITES) for graph in graphs for node in graph.node):
        raise RuntimeError("No function that updates a variable was first run in here.")
    for graph in graphs:
        violations += unordered(graph)


def unordered(graph: GraphDef) -> list[str]:
    """A line for each pair of a graph's nodes that use one variable, not both only to read it, and
    do not wait for each other.
    """
    return _Graph(graph).unordered()


class _Graph:
    """A function whose calls, conditions and loops TensorFlow has written out."""

    def __init__(self, graph: GraphDef) -> None:
        self._nodes = {node.name: node for node in graph.node}
        self._bits = {name: 1 << number for number, name in enumerate(self._nodes)}
        self._before: dict[str, int] = {}  # the nodes that have run when a node runs, as bits
        # The conditions that a node is in, each with its branch.
        self._sides: dict[str, frozenset[tuple[str, str]]] = {}
        for name in self._in_order():
            self._visit(self._nodes[name])

    def unordered(self) -> list[str]:
        users: dict[str, list[NodeDef]] = {}
        for node in self._nodes.values():
            if node.op == "ReadVariableOp" or node.op.startswith(_WRITES):
                users.setdefault(self._source(node.input[0]), []).append(node)
        return [
            f"{variable}: {first.name} and {second.name}"
            for variable, nodes in users.items()
            for first, second in itertools.combinations(nodes, 2)
            if (first.op.startswith(_WRITES) or second.op.startswith(_WRITES))
            and self._may_swap(first.name, second.name)
        ]

    def _may_swap(self, first: str, second: str) -> bool:
        ordered = (
            self._before[first] & self._bits[second] or self._before[second] & self._bits[first]
        )
        others = {(condition, "" if side else ":1") for condition, side in self._sides[first]}
        return not ordered and not others & self._sides[second]

    def _visit(self, node: NodeDef) -> None:
        # Not those of a loop's next round.
        inputs = [(_name(edge), edge) for edge in node.input if _name(edge) in self._before]
        bits = [self._before[name] | self._bits[name] for name, _ in inputs]
        sides = [self._sides[name] | self._side(name, edge) for name, edge in inputs]
        if node.op == "Merge":
            # It waits for one of its values only, whatever comes before the others.
            values = [index for index, (_, edge) in enumerate(inputs) if not edge.startswith("^")]
            waits = functools.reduce(operator.and_, [bits[index] for index in values])
            self._before[node.name] = functools.reduce(
                operator.or_, [b for i, b in enumerate(bits) if i not in values], waits
            )
            self._sides[node.name] = frozenset.intersection(*(sides[index] for index in values))
        else:
            self._before[node.name] = functools.reduce(operator.or_, bits, 0)
            self._sides[node.name] = frozenset().union(*sides)

    def _side(self, name: str, edge: str) -> frozenset[tuple[str, str]]:
        if self._nodes[name].op != "Switch" or edge.startswith("^"):
            return frozenset()
        return frozenset(
            {(self._source(self._nodes[name].input[1]), ":1" if edge.endswith(":1") else "")}
        )

    def _source(self, edge: str) -> str:
        """The node from which a value comes, through those that hand it on."""
        name = _name(edge)
        while self._nodes[name].op in ("Identity", "Switch", "Enter"):
            name = _name(self._nodes[name].input[0])
        return name

    def _in_order(self) -> list[str]:
        """The names of all nodes, each after its inputs, but for those of a loop's next round."""
        order = []
        seen = set()
        for start in self._nodes:
            stack = [(start, False)]
            while stack:
                name, is_done = stack.pop()
                if is_done:
                    order.append(name)
                elif name not in seen:
                    seen.add(name)
                    inputs = (
                        []
                        if self._nodes[name].op == "NextIteration"
                        else map(_name, self._nodes[name].input)
                    )
                    stack += [(name, True), *((input_name, False) for input_name in inputs)]
        return order


def _name(edge: str) -> str:
    return edge.lstrip("^").partition(":")[0]

"""Finds the ancestors of a graph operation."""


def ancestors(op):
    visited = set()
    waiting = [op]
    while waiting:
        op = waiting.pop()
        parents = {*op.control_inputs, *(tensor.op for tensor in op.inputs)}
        waiting += parents - visited
        visited |= parents
    return visited

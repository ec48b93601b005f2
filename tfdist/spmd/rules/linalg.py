"""Rules for matrix products, and for operations on batches of matrices."""

from collections.abc import Hashable

from tfdist.spmd.operands import Operands, UnknownError
from tfdist.spmd.rules.registry import broadcast, EITHER, labels, leading, rule
from tfdist.spmd.signature import Signature


@rule("MatMul BatchMatMulV2 BatchMatMulV3", EITHER)
def _matrix_product(op: Operands) -> Signature:
    flags = ("transpose_a", "transpose_b") if op.type == "MatMul" else ("adj_x", "adj_y")
    rank = max(op.rank(0), op.rank(1)) - 2
    inputs = []
    for index, matrix in enumerate(("ik", "kj")):
        if op.attr(flags[index]):
            matrix = matrix[::-1]
        inputs.append([*broadcast(op.shape(index)[:-2], rank), *matrix])
    return Signature(inputs, [[*labels(rank), "i", "j"]], is_costly=True)


@rule("Einsum", EITHER)
def _einsum(op: Operands) -> Signature:
    operands, result = op.attr("equation").decode().split("->")
    subscripts = operands.split(",")
    letters = [subscript.replace("...", "") for subscript in (*subscripts, result)]
    if any(len(set(names)) < len(names) for names in letters):  # a diagonal
        raise UnknownError
    ellipsis_rank = max(op.rank(index) - len(letters[index]) for index in range(len(op)))

    inputs = []
    for index, subscript in enumerate(subscripts):
        before, _, after = subscript.partition("...")
        ellipsis = op.shape(index)[len(before) : op.rank(index) - len(after)]
        inputs.append([*before, *broadcast(ellipsis, ellipsis_rank), *after])
    before, _, after = result.partition("...")
    output: list[Hashable] = [*before, *labels(ellipsis_rank), *after]
    return Signature(inputs, [output], is_costly=True)


@rule("Cholesky FFT2D IFFT2D IRFFT2D MatrixBandPart MatrixInverse RFFT2D")
def _matrix_function(op: Operands) -> Signature:
    axes = leading(op.rank() - 2, op.rank())
    return Signature([axes], [axes])


@rule("Qr SelfAdjointEigV2 Svd")
def _decomposition(op: Operands) -> Signature:
    count = op.rank() - 2
    ranks = [tensor.shape.rank for tensor in op.op.outputs]
    if None in ranks:
        raise UnknownError
    # Factors that were not asked for are empty vectors.
    outputs = [leading(count, rank) if rank > count else [] for rank in ranks]
    return Signature([labels(count)], outputs)


@rule("Cross")
def _cross_product(op: Operands) -> Signature:
    axes = leading(op.rank() - 1, op.rank())
    return Signature([axes, axes], [axes])


@rule("LogMatrixDeterminant MatrixDeterminant")
def _determinant(op: Operands) -> Signature:
    count = op.rank() - 2
    return Signature([labels(count)], [labels(count)] * len(op.op.outputs))


@rule("MatrixSolve MatrixTriangularSolve")
def _solve(op: Operands) -> Signature:
    count = max(op.rank(0), op.rank(1)) - 2
    inputs = [broadcast(op.shape(index)[:-2], count) for index in range(2)]
    return Signature(inputs, [leading(count, count + 2)])


@rule("MatrixDiagPartV3 MatrixDiagV3 MatrixSetDiagV3")
def _diagonal(op: Operands) -> Signature:
    num_tensors = 2 if op.type == "MatrixSetDiagV3" else 1
    if len(op.constants(num_tensors)) != 1:  # a band of diagonals has one more axis
        raise UnknownError
    count = op.rank() - (1 if op.type == "MatrixDiagV3" else 2)
    rank = count + (1 if op.type == "MatrixDiagPartV3" else 2)
    return Signature([labels(count)] * num_tensors, [leading(count, rank)])

"""Sets of TensorFlow operation types, from which other modules derive the sets that they need."""

IDENTITIES = frozenset(("Identity", "IdentityN", "PreventGradient", "Snapshot", "StopGradient"))
"""Operations that return their inputs."""
UNARY_IDENTITIES = frozenset(("EnsureShape", "Identity", "StopGradient"))
"""Operations that return their only input without a copy."""
CASTS = frozenset(("Cast", "Identity"))
"""Operations that return their only input, perhaps in another dtype."""
RESHAPES = frozenset(("ExpandDims", "Reshape", "Squeeze"))
ASSIGNMENTS = frozenset(("AssignAddVariableOp", "AssignSubVariableOp", "AssignVariableOp"))
TABLE_WRITES = frozenset(("LookupTableInsertV2", "LookupTableRemoveV2"))

CALLS = frozenset(("PartitionedCall", "StatefulPartitionedCall"))
BRANCHES = frozenset(("Case", "If", "StatelessCase", "StatelessIf"))
LOOPS = frozenset(("StatelessWhile", "While"))
CONTROL_FLOW = CALLS | BRANCHES | LOOPS

READ_ONLY = frozenset(
    (
        "CheckNumerics CheckNumericsV2 DeviceIndex GuaranteeConst LookupTableExportV2 "
        "LookupTableFindV2 LookupTableSizeV2 ReadVariableOp ResourceGather ResourceGatherNd "
        "StatelessRandomGetAlg VarIsInitializedOp VariableShape"
    ).split()
)
"""TensorFlow marks these as stateful, but they change nothing."""
SELF_SEEDING = frozenset(("FractionalAvgPool", "FractionalMaxPool"))
"""TensorFlow marks these as stateless, but they choose a seed if they are given none."""

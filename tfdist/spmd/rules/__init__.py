"""The sharding rules, by operation type.

A rule returns the `Signature` of an operation, and says in which inputs the operation is linear.
Each module registers the rules of one family in `RULES`. To add a rule, register it in one of them
and give it a case in tests/spmd/rule_cases.py; a test fails for a rule that no case uses.
"""

from tfdist.spmd.rules import (
    creation,
    elementwise,
    indexing,
    linalg,
    nn,
    parsing,
    reductions,
    reshaping,
)
from tfdist.spmd.rules.registry import RULES

__all__ = [
    "RULES",
    "creation",
    "elementwise",
    "indexing",
    "linalg",
    "nn",
    "parsing",
    "reductions",
    "reshaping",
]

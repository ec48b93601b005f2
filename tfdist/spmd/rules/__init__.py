"""The sharding rules, by operation type.

A rule returns the `Signature` of an operation, and says in which inputs the operation is linear.
Each module registers the rules of one family in `RULES`. To add a rule, register it in one of them
and give it a case in tests/spmd/rule_cases.py; a test fails for a rule that no case uses.

`keras_layers` and `keras_losses` have rules for whole built-in layers and losses, in `KERAS_RULES`.
These rules only save analysis: without one, the built-in's operations are placed one by one.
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

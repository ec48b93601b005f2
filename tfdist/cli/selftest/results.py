"""What the ranks of a self-test report to its command."""

import json
import sys
from typing import Literal, NamedTuple

FEATURES = ("plain", "xla", "mixed-precision", "compression", "sharding", "lars", "dgc")
MODELS = ("convnet", "transformer")
CHECKS = (*FEATURES, "bandwidth", "scaling", *MODELS, "endurance")
_PREFIX = "tfdist-selftest "


class Result(NamedTuple):
    """The outcome of one check; "measured" is a figure, which cannot fail."""

    name: str
    status: Literal["passed", "failed", "skipped", "measured"]
    detail: str

    def send(self) -> None:
        """Writes the result to standard output."""
        sys.stdout.write(f"{_PREFIX}{json.dumps(self)}\n")
        sys.stdout.flush()


def read_result(line: str) -> Result | None:
    """Returns the result in a line of a launcher's output, which may begin with a rank."""
    _, prefix, rest = line.partition(_PREFIX)
    if not prefix:
        return None
    fields, _end = json.JSONDecoder().raw_decode(rest)
    return Result(*fields)

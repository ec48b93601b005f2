"""What the command and its workers exchange, through files in a private temporary folder."""

import dataclasses
import pathlib
import pickle
from typing import cast

from tfdist.cli.verify.comparison import Difference, Snapshot

REFERENCE = "reference"
REPEAT = "repeat"
"""A second run in plain Keras, which shows whether the script is reproducible."""
RANKS = "ranks"


@dataclasses.dataclass(frozen=True)
class Settings:
    """The command's arguments; a tolerance of None depends on the model's precision."""

    argv: list[str]
    steps: int
    seed: int
    rtol: float | None
    atol: float


@dataclasses.dataclass
class Result:
    """What one process has observed so far.

    Attributes:
        steps: The number of finished steps.
        evaluations: The number of finished evaluations, such as the validations of `fit`.
        is_finished: Whether the script has ended, or was stopped, without an error.
        problem: Why the script cannot be verified, if it cannot.
        has_strategy: Whether the script creates a strategy itself.
        num_compared: The number of outputs and variables in the largest snapshot that was compared.
        differing_step: The first step with differences; 0 stands for the initial weights.
        differences: The differences of that step.
        partitioning: Lines that list the gathers and replicated work of each traced step.
        notes: How the run deviated from a normal one.
        written: The files that the script has opened for writing, or renamed.
        hints: Possible causes, to show if the runs differ.
    """

    steps: int = 0
    evaluations: int = 0
    is_finished: bool = False
    problem: str = ""
    has_strategy: bool = False
    num_compared: int = 0
    differing_step: int = 0
    differences: list[Difference] = dataclasses.field(default_factory=list)
    partitioning: list[str] = dataclasses.field(default_factory=list)
    notes: set[str] = dataclasses.field(default_factory=set)
    written: set[str] = dataclasses.field(default_factory=set)
    hints: set[str] = dataclasses.field(default_factory=set)


class Workspace:
    """The temporary folder. Its files are pickles, so no other user must be able to write to it."""

    def __init__(self, path: str) -> None:
        self.path = pathlib.Path(path)

    @property
    def start_ns(self) -> int:
        """When the command started, by the file system's clock."""
        return (self.path / "settings").stat().st_ctime_ns

    def write_settings(self, settings: Settings) -> None:
        self._write("settings", settings)

    def read_settings(self) -> Settings:
        return cast(Settings, self._read("settings"))

    def write_snapshot(self, step: int | str, snapshot: Snapshot) -> None:
        self._write(f"step-{step}", snapshot)

    def read_snapshot(self, step: int | str) -> Snapshot:
        return cast(Snapshot, self._read(f"step-{step}"))

    def write_result(self, process: int | str, result: Result) -> None:
        """Stores the result of a rank, or of `REFERENCE`."""
        self._write(f"result-{process}", result)

    def read_result(self, process: int | str) -> Result:
        """Returns the result of a rank or of `REFERENCE`; it is empty if none was stored."""
        try:
            return cast(Result, self._read(f"result-{process}"))
        except FileNotFoundError:
            return Result()

    def _write(self, name: str, value: object) -> None:
        # A launcher may kill this process at any time.
        partial = self.path / f"{name}.partial"
        with partial.open("wb") as file:
            pickle.dump(value, file, pickle.HIGHEST_PROTOCOL)
        partial.replace(self.path / name)

    def _read(self, name: str) -> object:
        with (self.path / name).open("rb") as file:
            return pickle.load(file)

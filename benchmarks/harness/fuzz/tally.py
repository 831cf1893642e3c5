"""Counts the inputs that a fuzzed parser accepts, and keeps one of each kind of failure."""

import traceback
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # atheris must be the first to import the parsers
    from benchmarks.harness.fuzz.targets import Target


@dataclass
class Tally:
    inputs: int = 0
    accepted: int = 0
    failures: dict[str, str] = field(default_factory=dict)

    def run(self, target: Target, data: bytes) -> None:
        self.inputs += 1
        try:
            self.accepted += target.check(data)
        except Exception as error:
            frame = traceback.extract_tb(error.__traceback__)[-1]
            kind = f"{type(error).__name__} at {Path(frame.filename).name}:{frame.lineno}"
            self.failures[kind] = min(self.failures.get(kind, data.hex()), data.hex(), key=len)

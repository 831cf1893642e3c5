"""What a measured process and its benchmark tell each other, through files in one directory.

All times are of the monotonic clock, which the processes of a machine share.
"""

import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Self

from pydantic import BaseModel

from p2pdiloco.learn.local_model import StepResult
from p2pdiloco_daemon.status.view import JsonObject

POLL_S = 0.1
_VARIABLE = "P2PDILOCO_BENCHMARK_PROBE"


class Probe(BaseModel):
    """One member's pace and its log of events."""

    directory: Path
    name: str
    step_s: float
    offset_s: float = 0.0
    """Delays the first step, since the steps of real machines do not end together."""
    trains: bool = True

    def export(self) -> None:
        """Hands the probe to the processes that are started next."""
        os.environ[_VARIABLE] = self.model_dump_json()

    @classmethod
    def inherited(cls) -> Self:
        return cls.model_validate_json(os.environ[_VARIABLE])

    def log(self, kind: str, **values: object) -> None:
        with self._log_path.open("a") as file:
            file.write(json.dumps({"kind": kind, "at": time.monotonic(), **values}) + "\n")

    def events(self, kind: str, started: float = 0.0) -> list[JsonObject]:
        """Returns the events of a kind, with times that count from `started`."""
        lines = self._log_path.read_text().split("\n")[:-1] if self._log_path.exists() else []
        return [e | {"at": e["at"] - started} for e in map(json.loads, lines) if e["kind"] == kind]

    def wait_for_start(self) -> None:
        self.log("ready")
        sleep_until(float(wait_for(self.directory / "start")) + self.offset_s)

    def paced(self, step: Callable[[], StepResult]) -> StepResult:
        """Takes the step, and sleeps for the rest of `step_s` for each batch that it took."""
        began = time.monotonic()
        result = step()
        busy_s, paced_s = time.monotonic() - began, result.steps * self.step_s
        sleep_until(began + paced_s)
        self.log("step", busy_s=busy_s, paced_s=paced_s, took_s=time.monotonic() - began)
        return result

    def weights_path(self, key: str) -> Path:
        return self.directory / f"{self.name}-{key}.npy"

    @property
    def _log_path(self) -> Path:
        return self.directory / f"{self.name}.jsonl"


def start_clock(directory: Path) -> float:
    """Releases the learners, and returns the time before which none takes a step."""
    started = time.monotonic() + 2 * POLL_S
    publish(directory / "start", str(started))
    return started


def publish(path: Path, text: str) -> None:
    path.with_suffix(".tmp").write_text(text)
    path.with_suffix(".tmp").replace(path)


def wait_for(path: Path) -> str:
    while not path.exists():
        time.sleep(POLL_S)
    return path.read_text()


def sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))

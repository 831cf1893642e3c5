"""Tells another process on the machine whether a node is paused, and which limits it has."""

import time
from contextlib import suppress
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.limits.decision import Power, Situation, decide
from p2pdiloco.limits.settings import Limits
from p2pdiloco_daemon.limits.files import ControlState, load_kept, load_record
from p2pdiloco_daemon.storage.lock_probe import is_in_use
from p2pdiloco_daemon.system import sensors


class LimitsProbe:
    """Reads a node's files, and decides from them as the node's `Controller` does."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._state = ControlState()
        self._power: Power | None = None

    @property
    def limits(self) -> Limits:
        """The limits that `is_paused` has last read."""
        return self._state.record.limits

    def is_paused(self) -> bool:
        """Returns whether the node's process exists, and is held by a pause. This blocks."""
        with suppress(UserError):  # The node reports a damaged file, and the last reading stands.
            record = load_record(self._directory)
            counts_traffic = record.limits.traffic is not None
            self._state = load_kept(self._directory) if counts_traffic else ControlState(record)
        situation = Situation(
            now=time.time(), is_on_battery=self._is_on_battery(), usage=self._state.total_usage
        )
        pause = decide(self.limits, self._state.record.standing, situation)
        return pause is not None and is_in_use(self._directory)

    def _is_on_battery(self) -> bool:
        if self.limits.runs_on_battery:
            self._power = None
            return False
        reading = bool(sensors.is_on_battery())
        self._power = (self._power or Power(reading)).after(reading, time.monotonic())
        return self._power.is_on_battery

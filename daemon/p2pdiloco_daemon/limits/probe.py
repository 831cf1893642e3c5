"""Tells another process on the machine whether a node is paused, and which limits it has."""

import time
from contextlib import suppress
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.limits.decision import Power, Situation, decide
from p2pdiloco.limits.settings import Limits, spare_threads
from p2pdiloco_daemon.limits.files import (
    BOOTSTRAP_TRAFFIC_FILE,
    TRAFFIC_FILE,
    ControlState,
    load_record,
    load_usage,
)
from p2pdiloco_daemon.limits.requests import control_of
from p2pdiloco_daemon.status.control import Control
from p2pdiloco_daemon.storage.lock_probe import is_in_use
from p2pdiloco_daemon.storage.page_file import noted_page
from p2pdiloco_daemon.system import sensors


class LimitsProbe:
    """Reads a node's files, and decides from them as the node's `Controller` does."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._state = ControlState()
        self._power: Power | None = None

    @property
    def limits(self) -> Limits:
        """The limits that were read last."""
        return self._state.record.limits

    def is_paused(self) -> bool:
        """Returns whether the node's process exists, and is held by a pause. This blocks.

        A node that does not fit its memory limit is not paused in this sense, since it never ends
        that wait by itself.
        """
        situation = self._read()
        pause = decide(self.limits, self._state.record.standing, situation)
        return pause is not None and pause.cause != "memory" and is_in_use(self._directory)

    def control(self) -> Control | None:
        """Returns the node's pause and limits, or None unless its page is up. This blocks."""
        situation = self._read()
        if not (noted_page(self._directory) and is_in_use(self._directory)):
            return None
        threads = self.limits.threads or spare_threads(sensors.usable_cores())
        return control_of(self._state.record, situation, threads)

    def _read(self) -> Situation:
        state = self._state
        with suppress(UserError):  # The node reports a damaged file, and the last reading stands.
            state.record = load_record(self._directory)
            state.usage = load_usage(self._directory / TRAFFIC_FILE)
            state.bootstrap_usage = load_usage(self._directory / BOOTSTRAP_TRAFFIC_FILE)
        return Situation(
            now=time.time(), is_on_battery=self._is_on_battery(), usage=self._state.total_usage
        )

    def _is_on_battery(self) -> bool:
        if self.limits.runs_on_battery:
            self._power = None
            return False
        reading = bool(sensors.is_on_battery())
        self._power = (self._power or Power(reading)).after(reading, time.monotonic())
        return self._power.is_on_battery

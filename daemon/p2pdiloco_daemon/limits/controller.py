"""Enforces a node's limits: applies requests, reads sensors, and stops the node when necessary.

The user may limit threads, memory, upload rate, traffic, disk writes, hours and battery use, and
may pause the node or leave the run. The controller keeps these settings, a manual pause and the
user's overrides in a `Record` on disk. Once a second it decides whether the node may run. It stops
nothing itself, but sets `must_stop`, for which the node waits.

A member that has stopped for a pause or a restart goes on in standby, without torch, and only
serves the page. The owner's node stops only its learner, and then calls `end`. Either may also have
to wait while the disk is full, memory is short, or its port is in use.

The wall clock is read again at every poll, so a suspend or a change of the time or time zone needs
no special handling.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Protocol

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.limits.amounts import with_traffic
from p2pdiloco.limits.decision import Power, Situation, decide, lapsed, traffic_pause
from p2pdiloco.limits.settings import Limits, Machine, spare_threads
from p2pdiloco_daemon.limits.obstacles import failed_start, pause_for_room
from p2pdiloco_daemon.limits.record import (
    ControlState,
    Record,
    after_request,
    control_of,
    save_record,
    save_usage,
)
from p2pdiloco_daemon.status.control import Control, Pause
from p2pdiloco_daemon.status.diagnosis import diagnose
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.view import Status
from p2pdiloco_daemon.system import sensors
from p2pdiloco_daemon.system.terminal import ESSENTIAL

POLL_S = 1.0
LIMITED_SAVE_S = 5.0
"""The interval between saves of the traffic count under a traffic limit. A `kill -9` loses at most
this much of the count."""
UNLIMITED_SAVE_S = 60.0
"""The same interval without a traffic limit."""
OVERRUNS_MAX = 2
"""The node stops after this many consecutive polls above the memory limit. A single reading is not
enough, because a fork may distort it."""
NEED_MARGIN = 1.1
"""The factor from the memory that a node was seen to use to the memory that it needs. Its use may
still have been rising."""

logger = logging.getLogger(__name__)


class Link(Protocol):
    """The part of the node's network that the controller limits and measures."""

    def cap_upload(self, bytes_per_s: float | None) -> None: ...

    def set_traffic_limited(self, is_limited: bool) -> None: ...

    def total_bytes(self) -> int: ...


class Controller:
    """Holds a node's limits and pause, and decides when the node must stop.

    The coroutines work only inside `watching`. That context may be entered again in a later event
    loop.
    """

    def __init__(
        self,
        directory: Path,
        state: ControlState,
        machine: Machine,
        has_attached_script: bool = False,
        is_restart: bool = False,
    ) -> None:
        """Creates the controller of the node in `directory`.

        An attached script does the training itself, so its node uses one thread unless a limit
        gives it more. `is_restart` says that this process has taken over from an earlier process of
        the same node.
        """
        self.state = state
        self.must_stop = False
        """Whether a started node must stop, in order to pause, to leave or to restart."""
        self.is_signalled = False
        """Whether a signal has told the node to exit."""
        self.num_workers = 1
        """The number of processes that compute, and so share the spare cores."""
        self.on_resume: Callable[[], None] = lambda: None
        """Called when the user asks to resume a node that is not paused."""
        self._directory = directory
        self._machine = machine
        self._spare_threads = 1 if has_attached_script else spare_threads(machine.num_cores)
        self._begun_with: tuple[int | None, ...] | None = None
        """The `_start_settings` with which the node has started, or None while it is in standby."""
        self._power = None if state.is_on_battery is None else Power(state.is_on_battery)
        self._link: Link | None = None
        self._counted_bytes = 0
        self._usage_saved_at = time.monotonic()
        self._estimated_bytes: int | None = None
        """The estimate that `allows_memory` has accepted. Memory is watched only once it is set."""
        self._num_overruns = 0
        self._problem: str | None = None
        """Why the settings or the traffic count are not on disk, if that matters to the user."""
        self._obstacle: Pause | None = None
        self._changed = asyncio.Condition()
        """Guards the state, and is notified after every poll and request."""
        self._take_power(self._read_power())
        self.status = self._status()
        # A first start fails at once if it lacks disk, memory or its port. After a pause or a
        # restart the user may be away, so the node waits for such an obstacle to go.
        self._waits_for_obstacles = is_restart or self.status.pause is not None

    @property
    def limits(self) -> Limits:
        return self.state.record.limits

    @property
    def has_left(self) -> bool:
        return self.state.record.ended == "left"

    @property
    def comes_back(self) -> bool:
        """Whether a node that stops now does so only to pause or to restart."""
        return self.must_stop and not self.has_left

    @property
    def threads(self) -> int:
        """The number of threads of each process that computes."""
        return self.limits.threads or max(1, self._spare_threads // self.num_workers)

    @property
    def upload_bytes_per_s(self) -> float | None:
        return self.limits.upload_bytes_per_s

    @property
    def traffic_pause(self) -> Pause | None:
        """The pause for a traffic limit that is used up, even if another pause is shown."""
        pause = traffic_pause(self.limits, self._situation())
        return Pause(**asdict(pause)) if pause else None

    def shown(self, status: Status, is_unconfirmed: bool = False) -> Status:
        """Returns the status with the limits added. A pause or a restart replaces its diagnosis.

        With `is_unconfirmed`, a pause also warns that the node's final model is not confirmed.
        """
        status = replace(status, control=self.status)
        pause = self.status.pause
        if pause or self.comes_back:
            facts = Facts(
                pause=pause, is_unconfirmed=is_unconfirmed, starting="Saving, to start anew."
            )
            told = diagnose(facts)
            return replace(status, state=told.state, sentence=told.sentence, findings=told.findings)
        return status

    def begin(self) -> None:
        """Marks the start, before torch is imported. From now on, `must_stop` may become true."""
        self._begun_with = _start_settings(self.limits)

    def idle(self) -> None:
        """Marks that this process will start no node, and so need not probe the disk for one."""
        self._waits_for_obstacles = False

    async def end(self) -> None:
        """Marks that what `begin` has started is gone, while this process lives on."""
        async with self._changed:
            self._begun_with = None
            self.must_stop = False
            self._estimated_bytes = None
            self._num_overruns = 0
            self._waits_for_obstacles = True
            await self._settle()

    def follow(self, link: Link) -> None:
        """Limits the link and counts its traffic from now on."""
        self._link = link
        self._limit_link()

    def note_finished(self) -> None:
        """Records that the run is finished, unless the node has already left it."""
        self._set_record(replace(self.state.record, ended=self.state.record.ended or "finished"))

    async def restart(self, why: str) -> None:
        """Has the node stop and start again, to go on with a run that had finished."""
        async with self._changed:
            if not self.has_left:
                self._set_record(replace(self.state.record, ended=None))
            self._stop(why)
            await self._settle()

    def retries_after(self, error: Exception) -> bool:
        """Returns whether the node should return to its standby after this error, and not exit.

        If so, `state` holds the reason for the next process. The call blocks.
        """
        if self.is_signalled or self.has_left:
            return False
        if not (self._waits_for_obstacles or self.must_stop):
            return False
        last = self.state.failed_start
        self.state.failed_start = failed_start(error, self._directory, last, time.monotonic())
        return self.state.failed_start is not None

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Polls the sensors every second, and saves all changes on exit."""
        self._changed = asyncio.Condition()
        async with self._changed:
            await self._settle()
        async with asyncio.TaskGroup() as tasks:
            polling = tasks.create_task(self._poll_sensors(), name="limits")
            try:
                yield
            finally:
                async with self._changed:  # With the lock, no write is cancelled halfway.
                    polling.cancel()
                    self._count_traffic()
                    await self._save(usage_every_s=0.0)

    async def until(self, holds: Callable[[], bool]) -> None:
        """Waits until `holds()` is true. It is tested again after every poll and request."""
        async with self._changed:
            await self._changed.wait_for(holds)

    async def act(self, action: str, fields: Mapping[str, object]) -> Control:
        """Applies a user's request, and returns the new status. Raises UserError if it is refused.

        The call returns once the change is on disk. If saving failed, the status has a `problem`.
        """
        async with self._changed:
            if self.has_left and action in ("pause", "resume"):
                raise UserError("this node has left the training; start it again to take part")
            before = self.state.record
            after = after_request(before, action, fields, self._situation(), self._machine)
            if self._needs_restart(after.limits) and not self.must_stop:
                await self._save_before_restart(after)
            self._set_record(after)
            if action == "resume":
                self.state.failed_start = None
                if not self.status.pause:
                    self.on_resume()
            if self.limits.memory_bytes != before.limits.memory_bytes:
                self.state.use_min_memory = False
            if self.limits != before.limits:
                named = (f"{name} {text}" for name, text in self.limits.texts().items() if text)
                logger.info("limits: %s", ", ".join(named) or "none", extra=ESSENTIAL)
                self._limit_link()
                self._take_power(await asyncio.to_thread(self._read_power))
            await self._settle()
            return self.status

    async def allows_memory(self, needed_bytes: int) -> bool:
        """Returns whether the estimate `needed_bytes` fits the memory limit.

        If it does not, the node pauses. If it does, the node's real use is watched from then on.
        """
        async with self._changed:
            if self.limits.memory_bytes and needed_bytes > self.limits.memory_bytes:
                self._note_need(needed_bytes)
                await self._settle()
                return False
            self._estimated_bytes = needed_bytes
            return True

    async def _poll_sensors(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            time.tzset()  # picks up a change of the time zone
            async with self._changed:
                if not self.limits.runs_on_battery:
                    self._take_power(await asyncio.to_thread(self._read_power))
                if self.limits.memory_bytes and self._estimated_bytes and not self.must_stop:
                    self._take_memory(await asyncio.to_thread(sensors.tree_bytes))
                await self._settle()

    async def _settle(self) -> None:
        """Saves changes, updates the status, and stops the node if needed. Hold `_changed` to call
        it."""
        self._count_traffic()
        record = self.state.record
        situation = self._situation()
        # A timed pause or an override that has run out is dropped.
        self._set_record(replace(record, standing=lapsed(record.standing, situation)))
        await self._save(LIMITED_SAVE_S if self.limits.traffic else UNLIMITED_SAVE_S)
        self._obstacle = await self._find_obstacle(situation)
        self.status = self._status(situation)  # a pause may have run out during the save
        if self._needs_restart(self.limits):
            self._stop("restarting with new limits on threads, memory or writes")
        if self._begun_with and (self.status.pause or self.has_left):
            self._stop("pausing" if self.status.pause else "asked to leave")
        self._changed.notify_all()

    async def _find_obstacle(self, situation: Situation) -> Pause | None:
        """Returns why a node in standby cannot start, although its limits would let it."""
        if self._begun_with or self.has_left or not self._waits_for_obstacles:
            return None
        if decide(self.limits, self.state.record.standing, situation):  # paused anyway
            return None
        failure = self.state.failed_start
        pause = failure.pause_at(time.monotonic()) if failure else None
        return pause or await asyncio.to_thread(pause_for_room, self._directory)

    def _stop(self, why: str) -> None:
        if not self.must_stop:
            logger.info("%s", why, extra=ESSENTIAL)
        self.must_stop = True

    def _needs_restart(self, limits: Limits) -> bool:
        """Whether these limits change the threads, memory or writes of a node that has started."""
        return self._begun_with is not None and self._begun_with != _start_settings(limits)

    async def _save_before_restart(self, record: Record) -> None:
        """Saves the record, and refuses the change if that fails.

        A node that restarted without a writable disk would lose its unsaved merges, and then wait
        for space.
        """
        try:
            await asyncio.to_thread(save_record, self._directory, record)
        except StoreError as error:
            why = "a change of threads, memory or writes restarts the node, which needs its disk"
            raise UserError(f"no limit was changed: {why}. {error}") from error

    def _situation(self) -> Situation:
        is_on_battery = bool(self.state.is_on_battery)
        return Situation(now=time.time(), is_on_battery=is_on_battery, usage=self.state.usage)

    def _status(self, situation: Situation | None = None) -> Control:
        control = control_of(self.state.record, situation or self._situation(), self.threads)
        return replace(control, pause=control.pause or self._obstacle, problem=self._problem)

    def _set_record(self, record: Record) -> None:
        """Makes `record` the current record, and marks it as unsaved if it has changed."""
        if record != self.state.record:
            self.state.record = record
            self.state.is_record_saved = False

    def _note_need(self, num_bytes: int) -> None:
        """Records the memory that the node needs, which pauses it while its limit is lower."""
        record = self.state.record
        self._set_record(replace(record, standing=replace(record.standing, needed_bytes=num_bytes)))

    def _limit_link(self) -> None:
        if self._link:
            self._link.cap_upload(self.upload_bytes_per_s)
            self._link.set_traffic_limited(self.limits.traffic is not None)

    def _count_traffic(self) -> None:
        if not self._link:
            return
        more = self._link.total_bytes() - self._counted_bytes
        if more:
            self._counted_bytes += more
            self.state.usage = dict(with_traffic(self.state.usage, self._situation().today, more))
            self.state.is_usage_saved = False

    def _read_power(self) -> bool | None:
        """Returns whether the machine is on battery, or None if the node may run on battery."""
        return None if self.limits.runs_on_battery else bool(sensors.is_on_battery())

    def _take_power(self, reading: bool | None) -> None:
        """Debounces a battery reading. The first one counts at once."""
        if reading is None:
            self._power = None
        else:
            self._power = (self._power or Power(reading)).after(reading, time.monotonic())
        self.state.is_on_battery = self._power.is_on_battery if self._power else None

    def _take_memory(self, used_bytes: int) -> None:
        """Handles a memory reading. Repeated overruns restart the node in its smallest fit.

        That fit is the learner's settings that use the least memory. If the node already runs in
        it, the node pauses.
        """
        assert self.limits.memory_bytes
        self._num_overruns = self._num_overruns + 1 if used_bytes > self.limits.memory_bytes else 0
        if self._num_overruns < OVERRUNS_MAX:
            return
        if self.state.use_min_memory:
            self._note_need(int(used_bytes * NEED_MARGIN))
        else:
            self.state.use_min_memory = True
            self._stop("above the memory limit: restarting with the settings that use least memory")

    async def _save(self, usage_every_s: float) -> None:
        """Saves what has changed. A change that cannot be written stays in force, and
        is retried."""
        state = self.state
        record = self.state.record
        try:
            if not state.is_record_saved:
                await asyncio.to_thread(save_record, self._directory, record)
                state.is_record_saved = state.record is record
            if (
                not state.is_usage_saved
                and time.monotonic() - self._usage_saved_at >= usage_every_s
            ):
                await asyncio.to_thread(save_usage, self._directory, state.usage)
                state.is_usage_saved = True
                self._usage_saved_at = time.monotonic()
        except StoreError as error:
            self._note_unsaved(error)
        else:
            self._problem = None

    def _note_unsaved(self, error: StoreError) -> None:
        if self.state.is_record_saved and not self.limits.traffic:
            self._problem = None  # nothing depends on the count
            return
        what = "The traffic count" if self.state.is_record_saved else "The last change"
        problem = f"{what} is in force, but would be lost if the node ended now. {error}"
        if problem != self._problem:
            logger.warning("%s", problem)
        self._problem = problem


def _start_settings(limits: Limits) -> tuple[int | None, ...]:
    """Returns the settings that a node's processes cannot change while they run."""
    return limits.threads, limits.memory_bytes, limits.write_bytes_per_day

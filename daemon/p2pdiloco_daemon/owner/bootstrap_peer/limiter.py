"""Holds the bootstrap peer to its limits on upload, traffic and writes.

The limits and the node's traffic are read from files once a second, and this peer's traffic is
written beside them. They therefore hold whether the owner's node runs, is paused or was killed.
While the traffic limit is used up, the peer is offline.

While the disk is full, the files cannot be written. Each peer may then use all the traffic that is
left, and a new limit reaches only the node.
"""

import asyncio
import logging
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict
from pathlib import Path

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.limits.decision import Situation, traffic_pause
from p2pdiloco.limits.settings import Limits
from p2pdiloco.limits.traffic import with_traffic
from p2pdiloco_daemon.limits.controller import POLL_S, usage_save_period_s
from p2pdiloco_daemon.limits.files import (
    BOOTSTRAP_TRAFFIC_FILE,
    TRAFFIC_FILE,
    load_kept,
    load_record,
    load_usage,
    save_usage,
)
from p2pdiloco_daemon.network.network import Network
from p2pdiloco_daemon.owner.bootstrap_peer.relay_need import relay_when_needed
from p2pdiloco_daemon.status.control import Pause
from p2pdiloco_daemon.storage.directories import is_owners
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.system.waiting import in_background

_RELAYS_ANYWAY = (
    "members depend on this peer as their relay, and what it relays is counted but cannot be held "
    "to --upload; give the run another relay with --relay"
)

logger = logging.getLogger(__name__)


class Limiter:
    """Follows the limits in a `limits_directory`. The constructor blocks, and raises UserError."""

    def __init__(self, directory: Path) -> None:
        self.is_shared = is_owners(directory)
        """Whether the limits also cover the owner's node."""
        self.pause: Pause | None = None
        self.on_change: Callable[[], None] = lambda: None
        """Called when the user has changed a limit."""
        self._directory = directory
        self._state = load_kept(directory)
        self._counted_bytes = 0
        self._saved_bytes = 0
        self._saved_at = time.monotonic()
        self._writing = threading.Lock()
        self._last_warnings: dict[str, str] = {}

    @property
    def limits(self) -> Limits:
        return self._state.record.limits

    async def wait_for_allowance(self) -> None:
        """Waits for as long as the traffic limit is used up."""
        self._update_pause()
        while self.pause:
            await asyncio.sleep(POLL_S)
            await self._read()
            self._update_pause()

    @asynccontextmanager
    async def limiting(self, network: Network) -> AsyncIterator[None]:
        """Limits the network during the block, and saves its traffic count at the end."""
        try:
            async with (
                in_background(self._poll(network), "limits"),
                in_background(relay_when_needed(network), "need for a relay"),
            ):
                yield
        finally:
            self._count(network.total_bytes())
            await self._save()

    def _count(self, total_bytes: int) -> None:
        more = total_bytes - self._counted_bytes
        self._counted_bytes = total_bytes
        today = self._situation().today
        self._state.bootstrap_usage = dict(with_traffic(self._state.bootstrap_usage, today, more))

    async def _poll(self, network: Network) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            await self._read()
            self._count(network.total_bytes())
            self._update_pause()
            network.cap_upload(self.limits.upload_bytes_per_s)
            network.set_traffic_limited(self.limits.traffic is not None)
            network.set_online(self.pause is None)
            if self.limits.upload_bytes_per_s and network.may_relay and network.num_dependents():
                self._warn_once("relay", _RELAYS_ANYWAY)
            period_s = usage_save_period_s(self.limits, self._situation())
            if time.monotonic() >= self._saved_at + period_s:
                await self._save()

    async def _read(self) -> None:
        before = self.limits
        try:
            self._state.record = await asyncio.to_thread(load_record, self._directory)
        except UserError as error:
            self._warn_once("read", f"the bootstrap peer keeps its last limits: {error}")
        with suppress(UserError):  # The last count stands until the node replaces a damaged file.
            self._state.usage = await asyncio.to_thread(load_usage, self._directory / TRAFFIC_FILE)
        if self.limits != before:
            self.on_change()

    def _situation(self) -> Situation:
        return Situation(now=time.time(), usage=self._state.total_usage)

    def _update_pause(self) -> None:
        before = self.pause
        pause = traffic_pause(self.limits, self._situation())
        self.pause = Pause(**asdict(pause)) if pause else None
        if pause and not before:
            advice = "The bootstrap peer is offline; `p2pdiloco limit --traffic` allows more"
            logger.warning("%s %s", pause.sentence, advice)
        elif before and not pause:
            logger.info("the bootstrap peer goes online again", extra=ESSENTIAL)

    async def _save(self) -> None:
        """Saves the traffic count, if it has grown."""
        if self._saved_bytes == self._counted_bytes:
            return
        try:
            await asyncio.to_thread(self._write)
        except StoreError as error:
            if self.limits.traffic:
                self._warn_once("save", f"the bootstrap peer's traffic count is not saved: {error}")
        else:
            self._saved_bytes = self._counted_bytes
            self._saved_at = time.monotonic()

    def _write(self) -> None:
        with self._writing:  # The thread of a cancelled save may still be running.
            save_usage(self._directory, self._state.bootstrap_usage, BOOTSTRAP_TRAFFIC_FILE)

    def _warn_once(self, topic: str, warning: str) -> None:
        if self._last_warnings.get(topic) != warning:
            self._last_warnings[topic] = warning
            logger.warning("%s", warning)

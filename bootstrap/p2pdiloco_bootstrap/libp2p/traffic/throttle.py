"""Holds a node to its upload cap, and counts all that it sends and receives.

This module runs `p2pdiloco.bandwidth.upload_cap` on the event loop. Streams pass through it by way
of `ThrottledStream`, DHT calls by `send`, and downloads that bypass p2pd by `download`. A node
keeps the same `Throttle` when its host is restarted.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import Protocol

from p2pdiloco.bandwidth.upload_cap import (
    FRAMING,
    TrafficClass,
    UploadCap,
    cost_of_reading,
    cost_of_writing,
)
from p2pdiloco_bootstrap.libp2p.traffic.tcp_meter import Reading, TcpMeter

METER_S = 1.0
"""The pause between readings of the system's counters, which take a millisecond."""
METER_CAPPED_S = 0.2
"""The same pause while there is a cap, and traffic for it to limit."""

Turn = Callable[[], None]
"""A callback that is called when it is a writer's turn."""

log = logging.getLogger(__name__)


class TunnelMeter(Protocol):
    """The part of a `Tunnel` that counts its traffic."""

    def local_ports(self) -> Collection[int]: ...
    async def take_traffic(self) -> tuple[int, int]: ...


class Throttle:
    """Enforces the upload cap, and counts the traffic whether or not there is a cap.

    The counts never fall, and include headers and framing.
    """

    def __init__(self) -> None:
        self.sent_bytes = 0
        self.received_bytes = 0
        self.written_bytes = 0.0
        """An estimate of what our own writes have cost on the wire. Unlike a reading, it never
        lags."""
        self.is_metered = False
        """Whether the system counts p2pd's bytes. If not, they are estimated from the streams."""
        self.bucket: UploadCap[Turn] | None = None
        self.on_change: set[Turn] = set()
        """Callbacks for a change of the cap."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_serving = False

    @property
    def cap(self) -> float | None:
        """The upload cap in bytes per second."""
        return self.bucket.cap if self.bucket else None

    def set_cap(self, bytes_per_s: float | None) -> None:
        if bytes_per_s == self.cap:
            return
        waiting = self.bucket.take_all() if self.bucket else []
        self.bucket = None if bytes_per_s is None else UploadCap(bytes_per_s, _now())
        for call in (*self.on_change, *waiting):
            call()

    def wait(self, turn: Turn, kind: TrafficClass, cost: float) -> None:
        """Calls `turn` once `cost` bytes may leave, which may be at once."""
        if self.bucket is None:
            turn()
        else:
            self.bucket.add(turn, kind, cost)
            self._serve()

    def withdraw(self, turn: Turn) -> None:
        """Cancels a `wait` whose turn has not come yet."""
        if self.bucket:
            self.bucket.withdraw(turn)

    def spend(self, cost: float) -> None:
        """Charges the cap for bytes that have already left."""
        if self.bucket:
            self.bucket.spend(cost, _now())

    def count_written(self, num_bytes: int) -> None:
        """Counts bytes written to p2pd."""
        self.written_bytes += cost_of_writing(num_bytes)
        if not self.is_metered:
            self.sent_bytes += round(cost_of_writing(num_bytes))
            self.received_bytes += round(cost_of_reading(num_bytes))

    def count_read(self, num_bytes: int) -> None:
        """Counts bytes read from p2pd."""
        if not self.is_metered:
            self.sent_bytes += round(cost_of_reading(num_bytes))
            self.received_bytes += round(cost_of_writing(num_bytes))

    async def send(self, num_bytes: int) -> None:
        """Waits until a message of this size may be given to p2pd, and counts it."""
        await self._pass(TrafficClass.MESSAGE, cost_of_writing(num_bytes))
        self.count_written(num_bytes)

    async def download(self, num_bytes: int) -> None:
        """Counts bytes that have arrived without p2pd, and waits until more may be read."""
        self.sent_bytes += round(cost_of_reading(num_bytes))
        self.received_bytes += round(FRAMING * num_bytes)
        while num_bytes > 0 and self.bucket:
            piece = min(num_bytes, self.bucket.read_bytes)
            await self._pass(TrafficClass.READING, cost_of_reading(piece))
            if self.bucket:
                self.bucket.confirm(cost_of_reading(piece))
            num_bytes -= piece

    async def follow(self, meter: TcpMeter, tunnel: TunnelMeter | None) -> None:
        """Keeps reading the counters of a p2pd and its tunnel, until cancelled."""
        is_first = True
        bucket = self.bucket
        while True:
            try:
                reading = await _read(meter, tunnel)
            except OSError as error:
                if is_first:
                    log.info("the traffic is estimated, not measured: %s", error)
                self.is_metered = False
            else:
                self._take(reading, is_under_this_cap=bucket is self.bucket)
            is_first = False
            bucket = self.bucket
            await self._await_next_reading()

    async def _await_next_reading(self) -> None:
        """Waits for `METER_S`, or less once a cap has traffic to limit."""
        pause_s = METER_CAPPED_S if self.bucket else METER_S
        for _ in range(round(METER_S / pause_s)):
            await asyncio.sleep(pause_s)
            if self.bucket and not self.bucket.is_quiet:
                return

    def _take(self, reading: Reading, is_under_this_cap: bool) -> None:
        """Adds a reading to the counts, and corrects the cap's estimate unless the cap has
        changed."""
        self.is_metered = True
        self.sent_bytes += reading.sent_bytes
        self.received_bytes += reading.received_bytes
        if self.bucket and is_under_this_cap:
            self.bucket.measured(reading.sent_bytes, reading.backlog_bytes, _now())
            self._serve()

    async def _pass(self, kind: TrafficClass, cost: float) -> None:
        """Waits until `cost` bytes may leave in this traffic class."""
        passed = asyncio.Event()
        self.wait(passed.set, kind, cost)
        try:
            await passed.wait()
        finally:
            self.withdraw(passed.set)

    def _serve(self) -> None:
        """Calls the waiting writers that are due. Each may queue its next write."""
        if self._is_serving or self.bucket is None:
            return
        self._is_serving = True
        try:
            while turn := self.bucket.take_due(_now()):
                turn()
        finally:
            self._is_serving = False
            if self._timer:
                self._timer.cancel()
            deadline = self.bucket.deadline
            if deadline is not None:
                self._timer = asyncio.get_running_loop().call_at(deadline, self._serve)


async def _read(meter: TcpMeter, tunnel: TunnelMeter | None) -> Reading:
    if tunnel is None:
        return await asyncio.to_thread(meter.read, ())
    sent_bytes, received_bytes = await tunnel.take_traffic()
    tcp = await asyncio.to_thread(meter.read, tunnel.local_ports())
    return Reading(
        tcp.sent_bytes + sent_bytes, tcp.received_bytes + received_bytes, tcp.backlog_bytes
    )


def _now() -> float:
    return asyncio.get_running_loop().time()

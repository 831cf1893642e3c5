"""Holds a node to its upload cap, and counts all that it sends and receives.

This module runs `p2pdiloco.bandwidth.upload_cap` on the event loop. Streams pass through it by way
of `ThrottledStream`, DHT calls by `send`, and downloads that bypass p2pd by `download`. A node
keeps the same `Throttle` when its host is restarted.

The cap is a token bucket, `bucket`, which is None while there is no cap. A writer queues a callback
with its *cost*, the estimated bytes on the wire, and is called when its *turn* has come. Reading
has a cost too, for TCP's acknowledgements. `follow` corrects the estimates by the kernel's counts.
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Any, Protocol

from p2pdiloco.bandwidth.upload_cap import (
    FRAMING,
    TrafficClass,
    UploadCap,
    cost_of_reading,
    cost_of_writing,
)
from p2pdiloco.errors import PeerError
from p2pdiloco_bootstrap.libp2p.traffic.packing import Packing
from p2pdiloco_bootstrap.libp2p.traffic.tcp_meter import Reading, TcpMeter

METER_S = 1.0
"""The pause between readings of the system's counters, which take a millisecond."""
METER_CAPPED_S = 0.2
"""The same pause while there is a cap, and traffic for it to limit."""

Turn = Callable[[], None]
"""A callback that is called when it is a writer's turn."""

MESSAGE_BYTES = 16 * 1024
"""A request or response up to this size counts as a message. A large swarm's heartbeat fits."""

READ_BYTES_MAX = 256 * 1024
"""The largest read, which is asyncio's own default."""

SOCKET_BUFFER_BYTES = 128 * 1024
"""The size of the socket's send buffer without a cap.

Under a cap the buffer holds only one turn, since its content may leave in a burst when a slow
receiver reads again.
"""


logger = logging.getLogger(__name__)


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
        """Whether `_serve` is running. A turn may call it again, which must then do nothing."""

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
                    logger.info("the traffic is estimated, not measured: %s", error)
                self.is_metered = False
            else:
                self._take(reading, is_under_this_cap=bucket is self.bucket)
            is_first = False
            bucket = self.bucket
            await self._await_next_reading()

    async def take_last_reading(self, meter: TcpMeter, tunnel: TunnelMeter | None) -> None:
        """Counts p2pd's TCP traffic since the last reading, before its counters end with it."""
        with suppress(OSError):  # `follow` has reported that.
            reading = await asyncio.to_thread(meter.read, tunnel.local_ports() if tunnel else ())
            self._take(reading, is_under_this_cap=False)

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


class ThrottledStream(asyncio.Transport, asyncio.Protocol):
    """Applies the upload cap between a stream's socket and `inner`, which is aiohttp's protocol.

    Under a cap, writes wait here and leave in turns. Receiving also uses the uplink, for TCP's
    acknowledgements, so reading pauses until the cap allows those. aiohttp sees only the usual
    back-pressure. Without a cap, bytes pass straight through.

    On a packed stream the bytes are compressed first, so the cap and the counts match the wire.
    """

    def __init__(
        self, inner: asyncio.Protocol, throttle: Throttle, packing: Packing | None
    ) -> None:
        super().__init__()
        self.is_bulk = False
        """Whether the response that is being sent has a low priority, as no round waits for it."""
        self._inner = inner
        self._throttle = throttle
        self._packing = packing
        self._socket: Any = None
        self._unsent = bytearray()
        self._turn_bytes = 0
        """The size of the write that waits for its turn."""
        self._written_bytes = 0
        self._read_bytes = 0
        """This and `_written_bytes` count the bytes since the direction last changed."""
        self._is_socket_full = False
        self._is_inner_paused = False
        self._is_closing = False
        self._owes_for_reading = False
        """Whether reading is paused until the cap allows the acknowledgements of the last read."""
        self._inner_wants_pause = False

    # ---------------------------------------------------------------- called by the socket

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = transport
        self._throttle.on_change.add(self._size_buffers)
        if self._throttle.bucket:
            self._size_buffers()
        self._inner.connection_made(self)

    def data_received(self, data: bytes) -> None:
        self._pay_for_reading(len(data))
        try:
            unpacked = self._packing.unpack(data) if self._packing else data
        except PeerError as error:
            logger.debug("a stream is broken off: %s", error)
            self.abort()
            return
        if unpacked:
            self._inner.data_received(unpacked)

    def eof_received(self) -> bool | None:
        return self._inner.eof_received()

    def pause_writing(self) -> None:
        self._is_socket_full = True
        self._update_writing()

    def resume_writing(self) -> None:
        self._is_socket_full = False
        self._ask_for_turn()
        self._update_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._forget()
        self._inner.connection_lost(exc)

    # ---------------------------------------------------------------- called by aiohttp

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self.is_closing():
            return
        self._read_bytes = 0
        if self._packing:
            data = self._packing.pack(data)
        if self._throttle.bucket is None and not self._unsent:
            self._throttle.count_written(len(data))
            self._socket.write(data)
            return
        self._unsent += data
        self._written_bytes += len(data)
        self._ask_for_turn()
        self._update_writing()

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        self.write(b"".join(list_of_data))

    def get_write_buffer_size(self) -> int:
        return len(self._unsent) + int(self._socket.get_write_buffer_size())

    def pause_reading(self) -> None:
        self._inner_wants_pause = True
        self._update_reading()

    def resume_reading(self) -> None:
        self._inner_wants_pause = False
        self._update_reading()

    def is_reading(self) -> bool:
        return not self._inner_wants_pause

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._socket.get_extra_info(name, default)

    def is_closing(self) -> bool:
        return self._is_closing or bool(self._socket.is_closing())

    def close(self) -> None:
        """Closes the stream once the buffered writes have left."""
        self._is_closing = True
        self.pause_reading()
        if not self._unsent:
            self._socket.close()

    def abort(self) -> None:
        self._forget()
        self._socket.abort()

    # ---------------------------------------------------------------- turns

    def _pay_for_reading(self, num_bytes: int) -> None:
        self._throttle.count_read(num_bytes)
        self._read_bytes += num_bytes
        self._written_bytes = 0
        is_large = self._read_bytes > MESSAGE_BYTES
        if self._throttle.bucket and is_large and not self._owes_for_reading:
            self._owes_for_reading = True
            self._throttle.wait(self._read_on, TrafficClass.READING, cost_of_reading(num_bytes))
            self._update_reading()
        else:
            self._throttle.spend(cost_of_reading(num_bytes))

    def _ask_for_turn(self) -> None:
        """Queues the next piece of the unsent bytes at the throttle, unless one is already
        waiting."""
        if self._turn_bytes or self._is_socket_full or not self._unsent:
            return
        bucket = self._throttle.bucket
        size = len(self._unsent)
        self._turn_bytes = min(size, bucket.turn_bytes) if bucket else size
        if self.is_bulk:
            kind = TrafficClass.BULK
        elif self._written_bytes > MESSAGE_BYTES:
            kind = TrafficClass.ROUND
        else:
            kind = TrafficClass.MESSAGE
        cost = cost_of_writing(self._turn_bytes)
        self._throttle.wait(self._write_turn, kind, cost)

    def _write_turn(self) -> None:
        """Writes the piece whose turn has come."""
        piece = self._unsent[: self._turn_bytes]
        self._turn_bytes = 0
        del self._unsent[: len(piece)]
        if self._socket.is_closing():
            return
        self._throttle.count_written(len(piece))
        self._socket.write(piece)
        if self._is_closing and not self._unsent:
            self._socket.close()
        self._ask_for_turn()
        self._update_writing()

    def _read_on(self) -> None:
        self._owes_for_reading = False
        self._update_reading()

    def _update_writing(self) -> None:
        must_pause = self._is_socket_full or bool(self._unsent)
        if must_pause != self._is_inner_paused:
            self._is_inner_paused = must_pause
            if must_pause:
                self._inner.pause_writing()
            else:
                self._inner.resume_writing()

    def _update_reading(self) -> None:
        if self._owes_for_reading or self._inner_wants_pause:
            self._socket.pause_reading()
        else:
            self._socket.resume_reading()

    def _size_buffers(self) -> None:
        """Fits the sizes of the socket's reads and buffers to the current cap."""
        if self._socket.is_closing():
            return
        bucket = self._throttle.bucket
        self._socket.max_size = min(READ_BYTES_MAX, bucket.read_bytes if bucket else READ_BYTES_MAX)
        self._socket.set_write_buffer_limits(0 if bucket else None)
        size = min(SOCKET_BUFFER_BYTES, bucket.turn_bytes if bucket else SOCKET_BUFFER_BYTES)
        with suppress(OSError):  # macOS refuses this once p2pd has closed its end
            self.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, size)

    def _forget(self) -> None:
        """Drops the unsent bytes, and withdraws from the throttle."""
        self._unsent.clear()
        self._throttle.on_change.discard(self._size_buffers)
        self._throttle.withdraw(self._write_turn)
        self._throttle.withdraw(self._read_on)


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

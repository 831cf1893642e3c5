"""A transport between aiohttp and a stream, which applies the upload cap.

Under a cap, writes wait here and leave in turns. Receiving also uses the uplink, for TCP's
acknowledgements, so reading pauses until the cap allows those. aiohttp sees only the usual
back-pressure. Without a cap, bytes pass straight through.

On a packed stream the bytes are compressed first, so the cap and the counts match the wire.
"""

import asyncio
import logging
import socket
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from p2pdiloco.bandwidth.upload_cap import TrafficClass, cost_of_reading, cost_of_writing
from p2pdiloco.errors import PeerError
from p2pdiloco_bootstrap.libp2p.traffic.packing import Packing
from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle

MESSAGE_BYTES = 16 * 1024
"""A request or response up to this size counts as a message. A large swarm's heartbeat fits."""

READ_BYTES_MAX = 256 * 1024
"""The largest read, which is asyncio's own default."""

SOCKET_BUFFER_BYTES = 128 * 1024
"""The size of the socket's send buffer without a cap.

Under a cap the buffer holds only one turn, since its content may leave in a burst when a slow
receiver reads again.
"""

log = logging.getLogger(__name__)


class ThrottledStream(asyncio.Transport, asyncio.Protocol):
    """Acts as the protocol of the socket's transport, and as the transport of `inner`."""

    def __init__(
        self, inner: asyncio.Protocol, throttle: Throttle, packing: Packing | None
    ) -> None:
        super().__init__()
        self.is_bulk = False
        """Whether no round waits for the response that is being sent."""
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
            log.debug("a stream is broken off: %s", error)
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

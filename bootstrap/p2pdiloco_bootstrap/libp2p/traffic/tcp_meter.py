"""Reads a process's TCP byte counters from Linux, as `ss -ti` does.

The kernel lists all connections of the network namespace, each with a unique *cookie* and its
counters. A connection is the process's own if one of its descriptors has that socket's inode.

This needs no privilege. See sock_diag(7), and `struct tcp_info` in linux/tcp.h.
"""

import os
import socket
import struct
import sys
import threading
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

HEADER_BYTES = {socket.AF_INET: 66, socket.AF_INET6: 86}
"""The header bytes of each segment, by address family: Ethernet, IP and TCP with timestamps."""

ANSWER_TIMEOUT_S = 2.0
"""The time limit for the kernel's answer, which comes within milliseconds."""

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_DUMP_REQUEST = 0x301
_ERROR = 2
_DONE = 3
_INET_DIAG_INFO = 2
_STATES = 0xFFF & ~(1 << 3 | 1 << 6 | 1 << 10)
"""The mask of all TCP states except SYN_RECV, TIME_WAIT and LISTEN, which have no counters."""
_HEADER = struct.Struct("=IHHII")
_REQUEST = struct.Struct("=BBBxI48x")
_SOCKET = struct.Struct("=44xQ16xI")
"""The cookie, which identifies a socket, and the inode in `inet_diag_msg`."""
_ENDS = struct.Struct("!6xH16s16s")
"""The remote port, and the local and remote address, in `inet_diag_msg`."""
_ATTRIBUTE = struct.Struct("=HH")
_TCP_INFO = struct.Struct("=128xQIII52xQ")
"""The fields of `tcp_info` that `_Counters` holds. The last, bytes_sent, needs Linux 4.19."""


@dataclass(frozen=True, slots=True)
class Reading:
    """Bytes since the previous reading, including headers and retransmissions."""

    sent_bytes: int
    received_bytes: int
    backlog_bytes: int
    """The bytes that are written, but not sent yet."""


@dataclass(frozen=True, slots=True)
class _Counters:
    received_bytes: int = 0
    segments_out: int = 0
    segments_in: int = 0
    unsent_bytes: int = 0
    sent_bytes: int = 0


@dataclass(frozen=True, slots=True)
class _Connection:
    cookie: int
    inode: int
    is_local: bool
    """Whether both ends have the same address, and so are on this machine."""
    remote_port: int
    header_bytes: int
    counters: _Counters


class TcpMeter:
    """Meters a process's TCP traffic. It misses what a connection carries just before it closes."""

    def __init__(self, pid: int) -> None:
        self._descriptors = Path(f"/proc/{pid}/fd")
        self._ours: dict[int, _Counters] = {}
        """The last counters of each of the process's connections, by cookie."""
        self._ignored: set[int] = set()
        self._lock = threading.Lock()
        """The thread of a cancelled reading may still run when the next begins."""
        """The cookies of other processes' connections, and of those to an ignored port."""

    def read(self, ignored_ports: Collection[int] = ()) -> Reading:
        """Returns the traffic since the last call. It blocks, and raises OSError if unsupported.

        A connection to one of the `ignored_ports` of this machine is left out from then on.
        """
        with self._lock:
            return self._read(ignored_ports)

    def _read(self, ignored_ports: Collection[int]) -> Reading:
        found = list(_connections())
        self._ignored &= {each.cookie for each in found}
        self._ignored |= {
            each.cookie for each in found if each.is_local and each.remote_port in ignored_ports
        }
        found = [each for each in found if each.cookie not in self._ignored]
        self._classify({each.cookie: each.inode for each in found if each.inode})
        before = self._ours
        self._ours = {}
        sent = 0
        received = 0
        for connection in found:
            old = before.get(connection.cookie)
            if old:
                new = connection.counters
                header = connection.header_bytes
                self._ours[connection.cookie] = new
                sent += new.sent_bytes - old.sent_bytes
                sent += header * ((new.segments_out - old.segments_out) % 2**32)
                received += new.received_bytes - old.received_bytes
                received += header * ((new.segments_in - old.segments_in) % 2**32)
        return Reading(sent, received, sum(each.unsent_bytes for each in self._ours.values()))

    def _classify(self, inodes: dict[int, int]) -> None:
        """Sorts new connections, given as inodes by cookie, into the process's own and foreign
        ones."""
        new = inodes.keys() - self._ours.keys()
        held = set()
        for descriptor in self._descriptors.iterdir() if new else ():
            with suppress(FileNotFoundError):  # closed meanwhile
                held.add(str(descriptor.readlink()))
        for cookie in new:
            if f"socket:[{inodes[cookie]}]" in held:
                self._ours[cookie] = _Counters()
            else:
                self._ignored.add(cookie)


def _connections() -> Iterator[_Connection]:
    """Yields each connection in this network namespace."""
    with _open_netlink() as netlink:
        netlink.settimeout(ANSWER_TIMEOUT_S)
        for family, header_bytes in HEADER_BYTES.items():
            for message in _dump(netlink, family):
                remote_port, local, remote = _ENDS.unpack_from(message)
                cookie, inode = _SOCKET.unpack_from(message)
                counters = _counters_in(message[_SOCKET.size :])
                yield _Connection(
                    cookie, inode, local == remote, remote_port, header_bytes, counters
                )


def _open_netlink() -> socket.socket:
    if sys.platform != "linux":
        raise OSError("only Linux counts the bytes of another process's connections")
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG)


def _dump(netlink: socket.socket, family: int) -> Iterator[memoryview]:
    """Asks the kernel for all TCP sockets of a family, and yields the message for each."""
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << (_INET_DIAG_INFO - 1), _STATES)
    size = _HEADER.size + len(request)
    netlink.send(_HEADER.pack(size, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST, 0, 0) + request)
    while True:
        rest = memoryview(netlink.recv(1 << 16))
        while rest:
            size, kind, *_ = _HEADER.unpack_from(rest)
            body = rest[_HEADER.size : size]
            rest = rest[_aligned(size) :]
            if kind in (_DONE, _ERROR):
                code = -int.from_bytes(body[:4], sys.byteorder, signed=True)
                if code:
                    raise OSError(code, os.strerror(code))
                return
            yield body


def _counters_in(attributes: memoryview) -> _Counters:
    while attributes:
        size, kind = _ATTRIBUTE.unpack_from(attributes)
        if kind == _INET_DIAG_INFO and size >= _ATTRIBUTE.size + _TCP_INFO.size:
            return _Counters(*_TCP_INFO.unpack_from(attributes, _ATTRIBUTE.size))
        attributes = attributes[_aligned(size) :]
    raise OSError("this kernel does not count the bytes of a connection")


def _aligned(size: int) -> int:
    return max(4, (size + 3) & ~3)

"""Starts a circuit relay with high limits, and makes reservations at other relays.

p2pd has two relay services (circuit relay v2, in the libp2p specs). One has go-libp2p's default
limits of 128 KiB and 2 minutes per connection, and always runs. The other has the limits of p2pd's
flags, 4 GiB and 30 minutes, and starts once p2pd knows that it can be dialed. Either may answer a
reservation, so whoever wants one must read the limit that it is granted.

In a host that is public from the start, the service that registers last wins. That is the right one
unless p2pd's main goroutine yields in between, which it often does with several threads or with
`-dhtServer`. We avoid both. We also let a second p2pd ask for a reservation, and start again if its
limit is too small.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import islice
from typing import Any

from p2pdiloco_bootstrap.libp2p.dht import translated
from p2pdiloco_bootstrap.libp2p.p2pd.control import CONTROL_TIMEOUT_S, P2pdClient
from p2pdiloco_bootstrap.libp2p.p2pd.p2pd import NetworkDaemon, running_p2pd
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership import protobuf

logger = logging.getLogger(__name__)

GRANTED_BYTES_MIN = 1 << 30
"""The smallest usable limit per connection. The default service grants less, and cuts bodies
off."""

STARTS_MAX = 20
"""The most starts of a relay. Nearly all succeed, but a busy machine may miss the probe's
deadline."""

ADDRESSES_MAX = 6
"""The most addresses announced per relay; more would leave our record no room for another's."""

ADDRESS_BYTES_MAX = 160
"""The longest binary address. One with IPv6 and both peer ids has a hundred bytes."""

HOP_PROTOCOL = "/libp2p/circuit/relay/0.2.0/hop"
_RESERVE = protobuf.delimited(protobuf.pack([(1, 0)]))
"""A HopMessage of type RESERVE."""
_RESERVATION_FIELD = 3
_LIMIT_FIELD = 4
_RESERVATION_ADDRESSES_FIELD = 2
_LIMIT_BYTES_FIELD = 2


@dataclass(frozen=True, slots=True)
class Reservation:
    """A relay's response to a request for a reservation."""

    bytes_max: int
    """The limit per relayed connection in each direction, or 0 if the relay refuses."""
    addresses: tuple[str, ...]
    """Our addresses through the relay, as `.../p2p/RELAY/p2p-circuit` without our peer id."""

    @property
    def is_good(self) -> bool:
        return self.bytes_max >= GRANTED_BYTES_MIN


async def reserve(
    control: P2pdClient, relay: str, timeout_s: float = CONTROL_TIMEOUT_S
) -> Reservation:
    """Makes a reservation at a relay that our p2pd can reach.

    The reservation is ours for an hour, and as long as we stay connected. Raises ConnectionError
    without an answer.
    """
    try:
        async with control.calling(relay, HOP_PROTOCOL, _RESERVE, timeout_s) as reply:
            return reservation_in(await protobuf.read_delimited(reply))
    except (TimeoutError, EOFError) as error:
        raise ConnectionError(f"the relay {relay} does not answer") from error


def reservation_in(answer: bytes) -> Reservation:
    """Parses a HopMessage."""
    fields = protobuf.unpack(answer)
    limit = protobuf.unpack(protobuf.bytes_in(fields, _LIMIT_FIELD))
    reservation = protobuf.unpack(protobuf.bytes_in(fields, _RESERVATION_FIELD))
    encoded = reservation.get(_RESERVATION_ADDRESSES_FIELD, [])
    found = (
        multiaddrs.decode_circuit(each)
        for each in encoded
        if isinstance(each, bytes) and len(each) <= ADDRESS_BYTES_MAX
    )
    addresses = islice((text for text in found if text), ADDRESSES_MAX)
    return Reservation(protobuf.number_in(limit, _LIMIT_BYTES_FIELD), tuple(addresses))


async def stop_relaying(p2p: Any) -> None:
    """Ends the default relay service, by taking over its protocol and then giving that up."""

    async def hang_up(info: Any, reader: Any, writer: asyncio.StreamWriter) -> None:
        writer.transport.abort()

    async with asyncio.timeout(CONTROL_TIMEOUT_S):
        await translated(p2p.add_binary_stream_handler(HOP_PROTOCOL, hang_up))
        await translated(p2p.remove_binary_stream_handler(HOP_PROTOCOL))


@asynccontextmanager
async def running_relay(
    arguments: Sequence[str], peer: str, sockets: str, local: str | None = None
) -> AsyncIterator[NetworkDaemon]:
    """Runs p2pd as a relay for the public host `peer`. `sockets` is the control sockets' prefix.

    The relay is probed at the address `local`, if one is given, because many routers do not route
    an announced address back into the home network.
    """
    probe_socket = f"{sockets}probe.sock"
    probe_arguments = [f"-listen=/unix{probe_socket}", "-noListenAddrs=1"]
    for attempt in range(STARTS_MAX):
        async with running_p2pd(arguments, one_thread=True) as daemon:
            async with running_p2pd(probe_arguments):
                granted = await _granted_bytes(
                    P2pdClient(probe_socket), peer, f"{sockets}p2pd.sock", local
                )
            if granted >= GRANTED_BYTES_MIN or attempt == STARTS_MAX - 1:
                if granted < GRANTED_BYTES_MIN:
                    logger.warning(
                        "this relay carries %d bytes per connection only (expected %d): peers "
                        "behind NAT will not exchange weights through it; start it again",
                        granted,
                        GRANTED_BYTES_MIN,
                    )
                yield daemon
                return


async def _granted_bytes(
    probe: P2pdClient, relay: str, relay_socket: str, local: str | None
) -> int:
    """Returns the byte limit of one connection through `relay`; 0 if it grants no reservation."""
    try:
        async with asyncio.timeout(CONTROL_TIMEOUT_S):
            transports = [local] if local else await P2pdClient(relay_socket).addresses()
            await probe.connect(relay, [multiaddrs.encode(address) for address in transports])
        return (await reserve(probe, relay)).bytes_max
    except OSError as error:
        logger.debug("the relay did not answer the probe: %s", error)
        return 0

"""Remembers the addresses of peers, and dials the direct ones first."""

import asyncio
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from contextlib import suppress

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.control import P2pdClient
from p2pdiloco_bootstrap.libp2p.round_trips import RoundTrips
from p2pdiloco_bootstrap.membership import addresses as multiaddrs

CONNECT_TIMEOUT_S = 8.0
"""The timeout for dialing all of a peer's addresses on a fast link, relayed ones included."""

HEAD_START_S = 0.5
"""Relays are dialed this much later. p2pd waits as long for a public address, but lets a relay race
a VPN's address, and keeps the winner."""

ADDRESS_BOOK_PEERS = 4096
"""Peers whose addresses we remember; those not heard of for longest go first."""


class Dialer:
    """Dials peers. The `configured` addresses are tried beside any that are learnt later."""

    def __init__(
        self, control: P2pdClient, round_trips: RoundTrips, configured: Mapping[str, Sequence[str]]
    ) -> None:
        self._control, self._round_trips, self._configured = control, round_trips, configured
        self._learnt: OrderedDict[str, tuple[str, ...]] = OrderedDict()

    def remember(self, peer: str, addresses: Sequence[str]) -> None:
        """Replaces the learnt addresses of `peer`, which may end in `/p2p/PEER`."""
        self._learnt[peer] = tuple(a.removesuffix(f"/p2p/{peer}") for a in addresses)
        self._learnt.move_to_end(peer)
        if len(self._learnt) > ADDRESS_BOOK_PEERS:
            self._learnt.popitem(last=False)

    def latest(self, peer: str) -> Sequence[str]:
        """Returns the addresses that the peer has announced, or else the configured ones."""
        return self._learnt.get(peer) or self._configured.get(peer, ())

    async def connect(self, peer: str) -> None:
        """Dials `peer` at all addresses known. ConnectionError names the reason for each."""
        known = list(dict.fromkeys((*self.latest(peer), *self._configured.get(peer, ()))))
        direct = [address for address in known if not multiaddrs.is_relayed(address)]
        timeout_s, direct_failure = self._round_trips.timeout_s(peer, CONNECT_TIMEOUT_S), ""
        if direct and direct != known:
            try:
                return await self._dial(peer, direct, HEAD_START_S)
            except OSError as error:  # after a timeout, p2pd continues this dial
                direct_failure = f"\n{error}"
        try:
            await self._dial(peer, known, timeout_s)
        except TimeoutError:
            raise ConnectionError(f"no answer within {timeout_s:.0f} s{direct_failure}") from None
        except ConnectionError as error:  # of an address that has just failed, it says "backoff"
            raise ConnectionError(f"{error}{direct_failure}".rstrip()) from error

    async def _dial(self, peer: str, addresses: Sequence[str], timeout_s: float) -> None:
        encoded = []
        for address in addresses:
            with suppress(UserError):  # written by another peer: a strange one is just not used
                encoded.append(multiaddrs.encode(address))
        async with asyncio.timeout(timeout_s):
            await self._control.connect(peer, encoded)

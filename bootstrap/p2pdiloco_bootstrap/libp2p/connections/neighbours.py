"""Keeps a host connected to bootstrap peers and relays, and in the DHT.

A p2pd connection does not add a peer to the routing table, and the DHT drops a peer after one late
answer. Two halves of a swarm that drop each other would stay partitioned, so every connected peer
is pinged again while it is missing from the table.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, Literal

from hivemind.p2p import PeerID

from p2pdiloco.display import short_id
from p2pdiloco_bootstrap.libp2p.connections.dialer import TUNNEL
from p2pdiloco_bootstrap.libp2p.dht import search_timeout_s
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient, reasons_of

logger = logging.getLogger(__name__)

RETRY_S = (2.0, 10.0)
"""The first and the longest pause after a failed refresh.

The pause doubles, and is reset when a bootstrap peer is lost. It stays short, so that a peer that
returns is found soon. The tunnel decides by itself how many of these dials reach the relays.
"""

REFRESH_S = 60.0
"""The pause after a successful refresh, unless no peer at all is connected."""

POLL_S = 2.0
"""The interval between checks for a lost bootstrap peer, each a query to p2pd of 1 ms."""

PINGS_PER_REFRESH = 16
"""The most pings to peers outside the routing table, since peers of other runs never enter it."""

LOOKUP_TIMEOUT_S = 5.0
"""The timeout of the look-up that fills the routing table after the pings."""


@dataclass(frozen=True, slots=True)
class BootstrapStatus:
    """Whether a bootstrap peer was reached, and if not, why each address failed."""

    peer: str
    connected: bool
    reasons: tuple[tuple[str, str], ...]
    """Each address of the last attempt, and why it failed. This is empty while connected."""
    role: Literal["owner", "member", "relay"] = "owner"

    @property
    def is_relay(self) -> bool:
        return self.role == "relay"

    @property
    def is_untried(self) -> bool:
        return not (self.connected or self.reasons)

    def sentence(self) -> str:
        who = f"{self.role} …{short_id(self.peer)}"
        if self.connected:
            return f"connected to {who}"
        tried = ", ".join(f"{address}: {why}" for address, why in self.reasons) or "not tried yet"
        return f"cannot reach {who} ({tried}); trying again"


class Neighbours:
    """Keeps one host connected to its bootstrap peers and relays, and known to its DHT
    neighbours."""

    def __init__(
        self,
        bootstraps: Mapping[str, Sequence[str]],
        control: P2pdClient,
        connect: Callable[[str], Awaitable[None]],
        dht: Any,
        require_member: Callable[[str], Awaitable[None]],
    ) -> None:
        self.contacts: Sequence[str] = ()
        """The members that are dialed if no other peer can be reached."""
        self._require_member = require_member
        self._bootstraps = bootstraps
        self._control = control
        self._connect = connect
        self._dht = dht
        self._kept = dict(bootstraps)
        """The addresses of the peers to stay connected to: the bootstrap peers and the relays."""
        # An invite lists the bootstrap peer first. Members follow, as do those of `join --via`.
        self._statuses = {
            peer: BootstrapStatus(peer, False, (), role="member" if index else "owner")
            for index, peer in enumerate(bootstraps)
        }
        self._alone = True
        """Whether no peer at all was connected after the last refresh."""

    def statuses(self) -> tuple[BootstrapStatus, ...]:
        return tuple(self._statuses[peer] for peer in self._bootstraps)

    def connected_relays(self) -> tuple[str, ...]:
        return tuple(s.peer for s in self._statuses.values() if s.connected and s.is_relay)

    def keep_relays(self, relays: Mapping[str, Sequence[str]]) -> None:
        """Sets the relays to stay connected to, in place of those named before."""
        self._kept = {**relays, **self._bootstraps}
        self._statuses = {
            peer: self._statuses.get(peer) or BootstrapStatus(peer, False, (), role="relay")
            for peer in self._kept
        }

    async def maintain(self) -> None:
        """Refreshes the connections with backoff, until cancelled."""
        pause, longest = RETRY_S
        while True:
            lost = await self._wait_for_disconnect(pause)
            if await self.refresh():
                pause = longest if self._alone else REFRESH_S
            elif lost:
                pause = RETRY_S[0]
            else:
                pause = min(2 * pause, longest)

    async def _wait_for_disconnect(self, timeout_s: float) -> bool:
        """Waits for `timeout_s`, or returns True as soon as a peer is lost or a relay is new."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        while (left := deadline - asyncio.get_running_loop().time()) > 0:
            await asyncio.sleep(min(POLL_S, left))
            try:
                connected = await self._control.connections()
            except OSError:  # p2pd hangs or is gone, which `Host.watch` reports.
                continue
            missing = [s for s in self._statuses.values() if s.peer not in connected]
            if any(s.connected or (s.is_relay and s.is_untried) for s in missing):
                return True
        return False

    async def refresh(self) -> bool:
        """Dials and pings missing peers. Returns whether all bootstrap peers are in the DHT."""
        try:
            connected = await self._control.connections()
            async with asyncio.TaskGroup() as group:
                for peer, addresses in self._kept.items():
                    if peer in connected:
                        self._set_status(peer, True, {})
                    else:
                        group.create_task(self._reach(peer, addresses))
            connected = await self._control.connections()
            if self.contacts and not connected:
                await self._reach_contacts()
                connected = await self._control.connections()
            self._alone = not connected
            await self._ping_unknown(connected)
        except OSError as error:  # p2pd hangs or is gone, which `Host.watch` reports.
            logger.debug("cannot look after neighbours: %s", error)
            return False
        reached = [status for status in self._statuses.values() if status.connected]
        return len(reached) == len(self._statuses) and all(self._knows(s.peer) for s in reached)

    async def _reach(self, peer: str, addresses: Sequence[str]) -> None:
        before = dict(self._statuses[peer].reasons) if peer in self._statuses else {}
        try:
            await self._connect(peer)
        except ConnectionError as error:
            self._set_status(peer, False, _reasons(error, addresses, before))
        else:
            self._set_status(peer, True, {})

    async def _reach_contacts(self) -> None:
        async def reach(peer: str) -> None:
            try:
                await self._connect(peer)
            except ConnectionError as error:
                logger.debug("cannot reach member %s, whom the invite names: %s", peer, error)
            else:
                logger.info("connected to member %s, whom the invite names", short_id(peer))

        async with asyncio.TaskGroup() as group:
            for peer in self.contacts:
                group.create_task(reach(peer))

    def _set_status(self, peer: str, connected: bool, reasons: Mapping[str, str]) -> None:
        """Records a peer's status, and logs the first result and each change.

        Only a first failure is a warning. Peers may leave, as the owner does at the end of a run.
        """
        before = self._statuses.get(peer)
        if before is None:  # This relay was dropped in the meantime.
            return
        status = replace(before, connected=connected, reasons=tuple(reasons.items()))
        self._statuses[peer] = status
        if connected != before.connected or before.is_untried:
            has_failed = before.is_untried and not connected
            logger.log(logging.WARNING if has_failed else logging.INFO, status.sentence())

    async def _ping_unknown(self, connected: Iterable[str]) -> None:
        """Pings the connected peers that are missing from the DHT's routing table."""
        unknown = [peer for peer in connected if not self._knows(peer)]
        # Bootstrap peers and relays go first.
        unknown.sort(key=lambda peer: peer not in self._kept)
        if not unknown:
            return
        async with asyncio.TaskGroup() as group:
            for peer in islice(unknown, PINGS_PER_REFRESH):
                group.create_task(self._ping(peer))
        async with asyncio.timeout(search_timeout_s(self._dht, LOOKUP_TIMEOUT_S)):
            await self._dht.find_nearest_nodes([self._dht.node_id])

    async def _ping(self, peer: str) -> None:
        """Pings a peer. The handshake is done first, since it would not fit into a DHT call's
        timeout."""
        try:
            await self._require_member(peer)
        except ConnectionError as error:
            logger.debug("%s is not pinged: %s", peer, error)
        else:
            await self._dht.protocol.call_ping(PeerID.from_base58(peer))

    def _knows(self, peer: str) -> bool:
        return PeerID.from_base58(peer) in self._dht.protocol.routing_table.peer_id_to_uid


def _reasons(
    error: ConnectionError, addresses: Iterable[str], before: Mapping[str, str]
) -> dict[str, str]:
    """Returns why each address has failed. One that p2pd has not tried keeps its older reason."""
    reported = reasons_of(error)
    first_line = str(error).partition("\n")[0]
    reasons = {}
    for address in addresses:
        why = reported.get(address, first_line)
        if why is None:
            why = before.get(address, "the last attempt failed")
        reasons[address] = why.rpartition("connect: ")[2]
    tunnel_reason = reported.get(TUNNEL)
    if tunnel_reason:
        reasons[TUNNEL] = tunnel_reason
    return reasons

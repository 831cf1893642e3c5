"""Fetches the spec of a membership's current run, and notices when a later run replaces ours.

Each peer names the generation of its spec in the handshake. That is only a claim, so it decides
whom we ask first, and nothing else until the spec has been verified.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from p2pdiloco.display import short_id
from p2pdiloco.errors import OutdatedError, PeerError
from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.membership.addresses import split_peer
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_daemon.member.next_run import RunReplacedError
from p2pdiloco_daemon.network.client import Exchange, ExchangeError
from p2pdiloco_daemon.network.network import Network
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.training.shell.interface import Expected

POLL_S = 1.0
"""How often a running node looks whether a handshake has named a later run."""
ASK_AGAIN_S = (2.0, 600.0)
"""The first and the longest pause before a peer that has named a later run is asked again."""

logger = logging.getLogger(__name__)


def bootstrap_peers(node_dir: NodeDirectory) -> list[str]:
    """Returns the ids of the run's bootstrap peers, without duplicates."""
    return list(dict.fromkeys(split_peer(address)[1] for address in node_dir.bootstraps))


class SpecSource:
    """Asks the members on a running network for their specs. It writes nothing to disk."""

    def __init__(
        self, node_dir: NodeDirectory, gate: Gate, network: Network, exchange: Exchange
    ) -> None:
        self.problem: str | None = None
        """Why no peer has given a spec in the last attempt."""
        self._node_dir = node_dir
        self._gate = gate
        self._network = network
        self._exchange = exchange

    async def ask_everybody(self) -> SignedSpec | None:
        """Asks each known peer once, the latest generation first, until one gives a valid spec."""
        peers = await self._known_peers()
        connected = await self._network.routes()
        peers.sort(key=lambda peer: (-self._generation_of(peer), peer not in connected))
        problems = []
        for peer in peers:
            try:
                signed = await self._ask(peer)
            except (ExchangeError, PeerError) as error:
                problems.append(str(error))
            else:
                self.problem = None
                return signed
        self.problem = problems[0]
        return None

    @asynccontextmanager
    async def watching(self, on_end: Callable[[], object]) -> AsyncIterator[None]:
        """Watches for a later run during the block.

        If there is one, `on_end` is called, and leaving the block raises `RunReplacedError`.
        """
        task = asyncio.create_task(self._raise_if_replaced(), name="later runs")
        task.add_done_callback(lambda _: on_end())
        try:
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def _raise_if_replaced(self) -> None:
        now = asyncio.get_running_loop().time
        asked = Backoff(*ASK_AGAIN_S)
        while True:
            await asyncio.sleep(POLL_S)
            for peer in self._peers_with_later_run():
                if not asked.over(peer, now()):
                    continue
                asked.begin(peer, now())
                signed = await self._ask_for_later_run(peer)
                if signed:
                    raise RunReplacedError(signed)

    def _peers_with_later_run(self) -> list[PeerId]:
        ours = self._gate.run
        if ours is None:
            return []
        return [PeerId(p) for p in self._gate.runs if self._generation_of(p) > ours.generation]

    async def _ask_for_later_run(self, peer: str) -> SignedSpec | None:
        """Returns the peer's spec if it is valid, and later than ours."""
        try:
            signed = await self._ask(peer)
        except (ExchangeError, PeerError, OutdatedError) as error:
            # A spec that we cannot read shows no generation, so only the owner's word counts then.
            credential = self._gate.credential_of(peer)
            if isinstance(error, OutdatedError) and credential and credential.is_owners:
                raise
            logger.debug("%s names a later run, but gives no spec: %s", short_id(peer), error)
            return None
        assert self._gate.run
        return signed if signed.generation > self._gate.run.generation else None

    async def _known_peers(self) -> list[str]:
        """Returns the bootstrap peers, the other members in the DHT, and all who have a spec."""
        peers = bootstrap_peers(self._node_dir)
        host = self._network.host
        if host:
            with suppress(*Expected):
                members = await Discovery(host, self._node_dir.membership_id).members()
                peers += [member.peer for member in members if member.peer != host.peer_id]
        peers += [peer for peer, run in self._gate.runs.items() if run]
        return list(dict.fromkeys(peers))

    def _generation_of(self, peer: str) -> int:
        """Returns the generation that the peer has named, or -1 if it has named none."""
        run = self._gate.runs.get(peer)
        return run.generation if run else -1

    async def _ask(self, peer: str) -> SignedSpec:
        """Fetches and verifies a peer's spec. Raises PeerError if it is not the one it named."""
        packed = await self._exchange.spec(peer)
        signed = await asyncio.to_thread(self._node_dir.checked, packed)
        if signed.generation < self._generation_of(peer):
            raise PeerError(f"{short_id(peer)} gives an earlier spec than it has named")
        return signed

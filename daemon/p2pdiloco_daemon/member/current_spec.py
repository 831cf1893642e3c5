"""Gets the spec of a membership's current run, and notices when a later run replaces ours.

Each peer names the generation of its spec in the handshake. That is only a claim, so it decides
whom we ask first, and nothing else until the spec has been verified.

A node may arrive before the run is signed. It then follows the owner's check of the draft, says
what it waits for, and meanwhile fetches the base.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress

from p2pdiloco.display import short_id
from p2pdiloco.errors import OutdatedError, PeerError, StoreError
from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.wire import PROTOCOL_VERSION
from p2pdiloco.spec.files import base_files
from p2pdiloco.spec.genesis import BaseFiles
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.membership.addresses import split_peer
from p2pdiloco_bootstrap.membership.draft_notice import (
    NOTICE_BYTES_MAX,
    NOTICE_PATH,
    POLL_S,
    DraftNotice,
)
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_daemon.member.next_run import RunReplacedError
from p2pdiloco_daemon.member.provision.base_model import BaseFetcher, bulk_files
from p2pdiloco_daemon.member.provision.peers import (
    Donors,
    PeerFetcher,
    TooLargeForRelay,
    Unavailable,
)
from p2pdiloco_daemon.member.provision.store import FileStore
from p2pdiloco_daemon.network.client import Exchange, ExchangeError
from p2pdiloco_daemon.network.network import Network
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.status.problems import HOW_TO_GET_IN
from p2pdiloco_daemon.storage.layout import SPEC_FILE
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.system.waiting import Changes, in_background, watching_with
from p2pdiloco_daemon.training.assembly import PeerContext
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport
from p2pdiloco_daemon.training.shell.interface import Expected

LATER_RUN_POLL_S = 1.0
"""How often a running node looks whether a handshake has named a later run."""
ASK_AGAIN_S = (2.0, 600.0)
"""The first and the longest pause before a peer that has named a later run is asked again."""
SPEC_RETRY_S = 2.0
"""The pause after no peer has given the spec."""

_NO_SPEC = (
    "the run's settings cannot be fetched from any peer (%s); trying again. %s If the run is up, "
    "`p2pdiloco doctor` looks for the cause"
)
BASE_RETRY_S = 2.0
"""The pause after a file of the base could not be fetched."""

SPARE_BYTES = 1 << 30
"""The disk space that the base must leave free, because only the spec says what else is needed."""

_CHECKING = "Waiting for the owner, who is still preparing the run."
_FAILED = (
    "The run has failed the owner's check. This node goes on by itself, with the same invite, once "
    "the owner has mended the cause and started again."
)
_AWAY = (
    "The owner has gone offline before the run was ready. This node goes on by itself once the "
    "owner has started again."
)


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

    def watching(self, on_end: Callable[[], object]) -> AbstractAsyncContextManager[None]:
        """Watches for a later run during the block.

        If there is one, `on_end` is called, and leaving the block raises `RunReplacedError`.
        """
        return watching_with(self._raise_if_replaced(), "later runs", on_end)

    async def _raise_if_replaced(self) -> None:
        now = asyncio.get_running_loop().time
        asked = Backoff(*ASK_AGAIN_S)
        while True:
            await asyncio.sleep(LATER_RUN_POLL_S)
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


async def wait_for_spec(node: PeerContext, specs: SpecSource, store: FileStore) -> SignedSpec:
    """Asks peers until one has the spec. While the owner prepares the run, it fetches the base."""
    status = node.status
    draft = DraftWatch(node.node_dir, node.gate, node.exchange, store, status.provision)
    async with in_background(draft.fetch_base(node.network.may_send_bulk), "the draft's base"):
        signed = await _ask_until_given(node, specs, draft)
    status.no_spec = None
    status.provision.stage = None
    status.provision.set_problem(None)
    # Files that were fetched for a draft count only if the run has them.
    if not await asyncio.to_thread((node.node_dir.directory / SPEC_FILE).exists):
        await store.keep_only(base_files(signed.spec).files)
    return signed


class DraftWatch:
    """Polls the owner's `DraftNotice`, and shows in `report` what this node waits for."""

    def __init__(
        self,
        node_dir: NodeDirectory,
        gate: Gate,
        exchange: Exchange,
        store: FileStore,
        report: ProvisionReport,
    ) -> None:
        self.notice: DraftNotice | None = None
        """The owner's last notice, if this node has had any."""
        self._node_dir = node_dir
        self.owners_peer = bootstrap_peers(node_dir)[0]
        self._gate = gate
        self._exchange = exchange
        self._store = store
        self._report = report
        self._base: BaseFiles | None = None
        self._changes = Changes()

    async def poll(self) -> bool:
        """Asks for the notice. Returns False if the run is signed, or the owner is offline."""
        peer = self.owners_peer
        if not self._gate.admits(peer) or self._gate.runs[peer]:
            return False
        try:
            signed = bytes(await self._exchange.get(peer, NOTICE_PATH, NOTICE_BYTES_MAX))
            notice = DraftNotice.verified(
                signed, self._node_dir.owner, self._node_dir.membership_id
            )
        except (ExchangeError, PeerError) as error:
            logger.debug("the owner gives no notice of a draft: %s", error)
            return False
        if notice.has_failed:
            self._show(Cause.OWNER_STOPPED, _FAILED)
        else:
            self._show(Cause.AWAITING_RUN, _CHECKING)
        self.notice = notice
        self._base = notice.base or self._base
        self._changes.notify()
        return True

    def note_absence(self) -> None:
        """Shows that the owner is offline, unless a failed check has explained that."""
        if self.notice and not self.notice.has_failed:
            self._show(Cause.OWNER_STOPPED, _AWAY)

    async def fetch_base(self, may_send_bulk: Callable[[str], bool]) -> None:
        """Fetches the base that the owner has named last, until cancelled."""
        donors = Donors(self._exchange, [self.owners_peer], _nobody, may_send_bulk)
        await self._changes.until(lambda: self._base)
        while base := self._base:
            async with in_background(self._fetch(base, donors), "fetching the base"):
                await self._changes.until(lambda: self._base != base)

    async def _fetch(self, base: BaseFiles, donors: Donors) -> None:
        peers = PeerFetcher(self._exchange, donors, self._store, self._report, bulk_files(base))
        fetcher = BaseFetcher(base, self._store, peers, self._report, self._exchange.throttle)
        while True:
            try:
                await self._store.keep_only(base.files)
                await self._store.scan(base.files)
                if await self._store.has_room_for(base.files, SPARE_BYTES):
                    await fetcher.fetch()
                else:
                    logger.warning("the disk has too little room to fetch the base model ahead")
            except (TooLargeForRelay, StoreError) as error:
                self._report.set_problem(f"{error} This node keeps trying.", error)
            except Unavailable as error:  # The headline says if the owner is offline.
                logger.debug("%s", error)
            else:
                self._report.set_problem(None)
                return
            await asyncio.sleep(BASE_RETRY_S)
            donors.look_again()

    def _show(self, cause: Cause, headline: str) -> None:
        if self._report.stage != (cause, headline):
            self._report.stage = cause, headline
            logger.info("%s", headline, extra=ESSENTIAL)


async def _ask_until_given(node: PeerContext, specs: SpecSource, draft: DraftWatch) -> SignedSpec:
    while True:
        while await draft.poll():
            node.status.no_spec = None
            await asyncio.sleep(POLL_S)
        signed = await specs.ask_everybody()
        if signed:
            return signed
        if draft.notice and node.network.is_connected_to(draft.owners_peer):
            await asyncio.sleep(POLL_S)  # The owner has signed, and serves the run in a moment.
            continue
        if draft.notice:
            draft.note_absence()
        else:
            # If the owner has another protocol, the user has been told that already.
            if not node.status.no_spec and node.gate.owners_protocol == PROTOCOL_VERSION:
                logger.warning(_NO_SPEC, specs.problem, HOW_TO_GET_IN)
            node.status.no_spec = specs.problem
        await asyncio.sleep(SPEC_RETRY_S)


async def _nobody() -> list[str]:
    return []

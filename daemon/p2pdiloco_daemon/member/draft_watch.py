"""Follows the owner's check of a run that is not signed yet, and meanwhile fetches its base."""

import asyncio
import logging
from collections.abc import Callable

from p2pdiloco.errors import PeerError, StoreError
from p2pdiloco.spec.genesis import BaseFiles
from p2pdiloco_bootstrap.membership.draft_notice import (
    NOTICE_BYTES_MAX,
    NOTICE_PATH,
    DraftNotice,
)
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_daemon.member.current_spec import bootstrap_peers
from p2pdiloco_daemon.member.provision.base_model import BaseFetcher, bulk_files
from p2pdiloco_daemon.member.provision.donors import Donors
from p2pdiloco_daemon.member.provision.peers import PeerFetcher, TooLargeForRelay, Unavailable
from p2pdiloco_daemon.member.provision.store import FileStore
from p2pdiloco_daemon.network.client import Exchange, ExchangeError
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.system.waiting import Changes, in_background
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport

RETRY_S = 2.0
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
            await asyncio.sleep(RETRY_S)
            donors.look_again()

    def _show(self, cause: Cause, headline: str) -> None:
        if self._report.stage != (cause, headline):
            self._report.stage = cause, headline
            logger.info("%s", headline, extra=ESSENTIAL)


async def _nobody() -> list[str]:
    return []

"""Waits for the spec of a node that has none, and says what it is waiting for."""

import asyncio
import logging

from p2pdiloco.protocol.wire import PROTOCOL_VERSION
from p2pdiloco.spec.files import base_files
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.membership.draft_notice import POLL_S
from p2pdiloco_daemon.member.current_spec import SpecSource
from p2pdiloco_daemon.member.draft_watch import DraftWatch
from p2pdiloco_daemon.member.provision.store import FileStore
from p2pdiloco_daemon.status.problems import HOW_TO_GET_IN
from p2pdiloco_daemon.storage.lock_probe import SPEC_FILE
from p2pdiloco_daemon.system.waiting import in_background
from p2pdiloco_daemon.training.assembly import PeerContext

RETRY_S = 2.0
"""The pause after no peer has given the spec."""

_NO_SPEC = (
    "the run's settings cannot be fetched from any peer (%s); trying again. %s If the run is up, "
    "`p2pdiloco doctor` looks for the cause"
)

logger = logging.getLogger(__name__)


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
        await asyncio.sleep(RETRY_S)

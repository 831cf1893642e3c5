"""Tells the user who must update, once the gate has refused a member for its protocol."""

import asyncio
import logging

from p2pdiloco.installation import advice_to_update
from p2pdiloco.protocol.wire import PROTOCOL_VERSION
from p2pdiloco_bootstrap.membership.gate import Gate

POLL_S = 0.5

OWNER_MUST_UPDATE = (
    "the run's owner has an older version of p2pdiloco, and must update first; this machine keeps "
    "trying, and goes on by itself once the owner has started the run again"
)
_MEMBER_IS_NEWER = "a member has a newer version of p2pdiloco, and cannot train with this one; %s"

logger = logging.getLogger(__name__)


async def warn_of_other_protocols(gate: Gate) -> None:
    """Warns once if the owner is older, and once if a member is newer, until cancelled.

    An owner who is newer ends this peer instead; see `storage.admission.require_member`.
    """
    has_told_of_owner = False
    has_told_of_member = False
    while True:
        if gate.owners_protocol < PROTOCOL_VERSION and not has_told_of_owner:
            has_told_of_owner = True
            logger.warning(OWNER_MUST_UPDATE)
        is_member_newer = gate.has_met_newer_protocol and gate.owners_protocol <= PROTOCOL_VERSION
        if is_member_newer and not has_told_of_member:
            has_told_of_member = True
            logger.warning(_MEMBER_IS_NEWER, await asyncio.to_thread(advice_to_update))
        await asyncio.sleep(POLL_S)

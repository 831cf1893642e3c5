"""Both ends of the exchange in which the holder of a ticket claims a relay for a run."""

import asyncio
import hmac
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgpack

from p2pdiloco.display import printable, short_id
from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.membership import protobuf
from p2pdiloco_bootstrap.membership.invite import unpack_or_none
from p2pdiloco_bootstrap.membership.relay_ticket import CLAIM_PROTOCOL, RelayTicket, secret_of

TIMEOUT_S = 10.0
"""The time limit of one exchange, at either end."""
RETRY_S = 5.0
"""The wait before a claim is repeated. p2pd would not dial the address again any sooner."""
CLAIMS_MAX = 16
"""The most claims that are read at once. The limit is needed because anybody can send one."""

logger = logging.getLogger(__name__)


async def claim(host: Host, ticket: RelayTicket, invite: str) -> None:
    """Hands the invite to the relay, retrying until it answers. Raises UserError if it refuses."""
    request = msgpack.packb([ticket.secret, invite])
    while True:
        try:
            refusal = await host.call(ticket.peer, CLAIM_PROTOCOL, request, TIMEOUT_S)
        except OSError as error:  # The host itself logs why it cannot reach a relay.
            logger.debug("no answer to the claim: %s", error)
            await asyncio.sleep(RETRY_S)
            continue
        if refusal:
            words = printable(refusal[:300].decode(errors="replace"))
            raise UserError(f"the relay {short_id(ticket.peer)} refuses: {words}")
        return


async def answer_claims(host: Host, join: Callable[[str], None]) -> asyncio.Event:
    """Starts answering claims, and passes the invite of each valid one to `join`.

    `join` blocks, may be called by several threads at once, and refuses the claim by raising. The
    returned event is set once a claim has succeeded and its sender has the answer.
    """
    claimed = asyncio.Event()
    slots = asyncio.Semaphore(CLAIMS_MAX)

    def is_our_secret(secret: bytes) -> bool:
        return hmac.compare_digest(secret, secret_of(host.identity))

    async def refusal_of(request: bytes) -> str:
        """Carries out a claim. Returns why it is refused, or "" if it has succeeded."""
        match unpack_or_none(request):
            case [bytes(secret), str(invite)] if is_our_secret(secret):
                try:
                    await asyncio.to_thread(join, invite)
                except P2PDilocoError as error:
                    logger.warning("a claim was refused: %s", error)
                    return str(error)
                return ""
        return "the ticket is not this relay's"

    async def answer(_info: Any, reader: asyncio.StreamReader, writer: Any) -> None:
        refusal = None
        if not slots.locked():
            with suppress(OSError, EOFError):
                async with slots, asyncio.timeout(TIMEOUT_S):
                    refusal = await refusal_of(await protobuf.read_delimited(reader))
                    writer.write(protobuf.delimited(refusal.encode()))
                    await reader.read(1)  # Wait until the sender hangs up.
        writer.transport.abort()
        if refusal == "":
            claimed.set()

    await host.answer(CLAIM_PROTOCOL, answer)
    return claimed

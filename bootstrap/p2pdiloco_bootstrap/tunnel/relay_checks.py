"""The two ways to find out whether a relay works: a check by our client, and a trial by iroh."""

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import iroh

from p2pdiloco_bootstrap.tunnel.binding import FAILURES, TUNNEL_PROTOCOL, bind_endpoint
from p2pdiloco_bootstrap.tunnel.overhead import TRIAL_ENDPOINT_BYTES, Overhead
from p2pdiloco_bootstrap.tunnel.relay_client import CLOSE_TIMEOUT_S, RelayError, relay_client

CHECK_TIMEOUT_S = 7.0
"""The time limit of a check, and of each half of a trial. These take up to ten round trips."""


async def check_relay(
    url: str, keys: Collection[str], secret: iroh.SecretKey, overhead: Overhead
) -> set[str]:
    """Raises RelayError unless the relay takes a new connection, and returns a probe of ours to us.

    Returns those of `keys` that do not answer there.
    """
    client_key = secret.public().to_bytes().hex()
    silent = {client_key, *keys}
    fault = f"no answer within {CHECK_TIMEOUT_S:.0f} s"
    with suppress(TimeoutError):
        async with asyncio.timeout(CHECK_TIMEOUT_S), relay_client(url, secret, overhead) as client:
            fault = "nothing is passed on"
            for key in (client_key, *keys):
                await client.send_probe(key)
            while silent:
                silent.discard(await client.next_sender())
    if client_key in silent:
        raise RelayError(fault)
    return silent


async def works_for_iroh(url: str, overhead: Overhead) -> bool:
    """Returns whether two new endpoints can connect to each other through a relay.

    The tunnel's endpoint takes no part, since packets for a dead relay would block its links.
    """
    with suppress(*FAILURES):
        async with AsyncExitStack() as stack:
            listener = await stack.enter_async_context(_temporary_endpoint(overhead))
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                await listener.insert_relay(iroh.RelayConfig(url=url, quic_port=None))
                await listener.online()
            caller = await stack.enter_async_context(_temporary_endpoint(overhead))
            address = iroh.EndpointAddr(listener.id(), url, [])
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                connecting = await caller.connect_pending(address, TUNNEL_PROTOCOL)
                incoming = await listener.accept_next()
                assert incoming, "the endpoint is still open"
                accepting = await incoming.accept()
                await accepting.connect()
                del connecting  # Dropping it sooner would have ended the handshake.
            return True
    return False


@asynccontextmanager
async def _temporary_endpoint(overhead: Overhead) -> AsyncIterator[iroh.Endpoint]:
    endpoint = await bind_endpoint(iroh.SecretKey.generate().to_bytes(), "127.0.0.1", 0)
    overhead.add(TRIAL_ENDPOINT_BYTES)
    try:
        yield endpoint
    finally:
        with suppress(*FAILURES):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await endpoint.close()

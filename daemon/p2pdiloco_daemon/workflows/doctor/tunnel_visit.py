"""Dials the peers of an invite through the doctor's own tunnel, as a member would."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from p2pdiloco_bootstrap.libp2p.nat import paths
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.tunnel.supervisor import Tunnel
from p2pdiloco_daemon.workflows.doctor.dialing import Attempt, Stage
from p2pdiloco_daemon.workflows.doctor.visit_report import TunnelSummary

DIRECT_WITHIN_S = 10.0
"""A pair that is still relayed after this time counts as relayed."""
HANDSHAKE_TIMEOUT_S = 10.0
POLL_S = 0.2


async def dial_by_tunnel(
    tunnel: Tunnel, control: P2pdClient, peers: Sequence[str]
) -> tuple[Attempt, ...]:
    """Connects p2pd to each peer, and gives the paths time to become direct."""
    tunnel.set_members(peers)
    async with asyncio.TaskGroup() as tasks:
        dials = [tasks.create_task(_dial(tunnel, control, peer)) for peer in peers]
    while not (tunnel.home_relay or tunnel.problem):  # noqa: ASYNC110 (one is set within seconds)
        await asyncio.sleep(POLL_S)
    return tuple(dial.result() for dial in dials)


def summarize_tunnel(tunnel: Tunnel, attempts: Sequence[Attempt]) -> TunnelSummary:
    """Summarizes the tunnel's state, and the best path that the `attempts` found to each peer."""
    connections: dict[str, list[str]] = {}
    failures: dict[str, str] = {}
    for attempt in attempts:
        path = tunnel.path_to(attempt.peer)
        if attempt.failure:
            failures[attempt.peer] = attempt.failure  # The tunnel's attempt comes last.
        elif not attempt.is_tunnelled:
            connections.setdefault(attempt.peer, []).append(attempt.transport)
        elif path:
            connections.setdefault(attempt.peer, []).append(multiaddrs.tunnelled(path.relay))
    return TunnelSummary(
        state=paths.describe_tunnel(tunnel),
        has_relay=tunnel.home_relay is not None,
        has_outer_address=tunnel.report.has_outer_address,
        why_not_direct=paths.why_not_direct(tunnel),
        paths=paths.describe_paths(connections, failures),
    )


async def _dial(tunnel: Tunnel, control: P2pdClient, peer: str) -> Attempt:
    address = f"{multiaddrs.tunnelled(None)}/p2p/{peer}"
    try:
        local_address = await tunnel.dial(peer)
    except ConnectionError as error:
        return Attempt(address, Stage.CONNECTION, str(error))
    with suppress(TimeoutError):
        async with asyncio.timeout(DIRECT_WITHIN_S):
            while (path := tunnel.path_to(peer)) and path.relay:  # noqa: ASYNC110 (it is polled)
                await asyncio.sleep(POLL_S)
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            await control.connect(peer, [multiaddrs.encode(local_address)])
    except OSError:
        return Attempt(address, Stage.HANDSHAKE, "its tunnel answers, but its p2pd does not")
    return Attempt(address, Stage.HANDSHAKE)

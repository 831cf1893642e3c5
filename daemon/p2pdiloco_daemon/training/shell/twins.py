"""Keeps a node in its run while a copy with its key comes and goes.

`membership.key_use` detects such a twin. Peers take it for a restart of this node, and ignore our
heartbeats from then on. This node therefore takes a higher incarnation, as a restart would.
"""

import asyncio

from p2pdiloco.protocol.events import TwinSeen
from p2pdiloco_bootstrap.membership.key_use import KeyUse
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

POLL_S = 1.0

LOOKUP_PAUSE_S = (4.0, 240.0)
"""The first and the longest pause between DHT lookups for a rumoured twin. The pause doubles."""


async def outlast_twins(shell: NodeShell, key_use: KeyUse, rediscover: asyncio.Event) -> None:
    """Looks for proof in the DHT when a peer reports a twin, and outranks a proven twin."""
    now = asyncio.get_running_loop().time
    pause_s, longest_s = LOOKUP_PAUSE_S
    next_lookup_at = now()
    twin = None
    while True:
        await asyncio.sleep(POLL_S)
        if shell.is_twin_rumoured and now() >= next_lookup_at:
            shell.is_twin_rumoured = False
            rediscover.set()
            next_lookup_at = now() + pause_s
            pause_s = min(2 * pause_s, longest_s)
        # This also happens when the twin ends, because peers take its goodbye for ours.
        if key_use.twin != twin and not key_use.is_later:
            shell.post(TwinSeen(key_use.twin_wrote_at))
        twin = key_use.twin

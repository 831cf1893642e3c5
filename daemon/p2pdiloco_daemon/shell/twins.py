"""Keeps a node in its run while a copy of it comes and goes; see `membership.key_use`.

Peers take the copy for a restart of this node, and ignore our heartbeats from then on. The node
therefore takes a higher incarnation, as a restart would.
"""

import asyncio
from dataclasses import replace

from p2pdiloco_bootstrap.membership.key_use import KeyUse
from p2pdiloco_daemon.shell.node_shell import NodeShell

POLL_S = 1.0

LOOK_PAUSE_S = (4.0, 240.0)
"""The first and longest pause between the looks into the DHT that rumours cause. It doubles."""


async def outlast_twins(shell: NodeShell, key_use: KeyUse, look_again: asyncio.Event) -> None:
    """Looks for proof when a peer reports a twin, and outranks a twin that is proven."""
    now = asyncio.get_running_loop().time
    pause_s, longest_s = LOOK_PAUSE_S
    may_look_at = now()
    twin = None
    while True:
        await asyncio.sleep(POLL_S)
        if shell.is_twin_rumoured and now() >= may_look_at:
            shell.is_twin_rumoured = False
            look_again.set()
            may_look_at = now() + pause_s
            pause_s = min(2 * pause_s, longest_s)
        # This also follows the twin's end, because its goodbye has counted for this node too.
        if key_use.twin != twin and not key_use.is_later:
            _outrank(shell, key_use.twin_wrote_at)
        twin = key_use.twin


def _outrank(shell: NodeShell, twin_wrote_at: float) -> None:
    """The twin's incarnation is one above that which it copied, or its clock at its start."""
    state = shell.node.state
    highest = max(state.config.incarnation + 1, int(twin_wrote_at))
    state.config = replace(state.config, incarnation=highest + 1)
    shell.save()

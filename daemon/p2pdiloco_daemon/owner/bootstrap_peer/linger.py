"""Keeps a bootstrap peer that a script has started running until the last member has left.

Otherwise, whatever the members learn after the owner's script has ended would never reach the
owner.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from p2pdiloco.node import Node
from p2pdiloco_daemon.system.processes.command import send_event

STAYING = "this peer stays until the last member has left"

ABSENT_S = 120.0
"""A member that falls silent without a goodbye is waited for this long."""
POLL_S = 0.2


async def linger(
    supervisor_fd: int, node: Node | None, say: Callable[[str], None], stop: Callable[[], None]
) -> None:
    """Calls `stop` once the supervisor and all members that `node` knows of are gone."""
    loop = asyncio.get_running_loop()
    is_gone = asyncio.Event()
    loop.add_reader(supervisor_fd, is_gone.set)
    try:
        await is_gone.wait()
    finally:
        loop.remove_reader(supervisor_fd)
    await asyncio.sleep(POLL_S)  # The goodbye of the script's node may still be in the inbox.
    if node and _has_members(node):
        send_event("staying")
        with suppress(OSError):
            say(STAYING)
    while node and _has_members(node):  # noqa: ASYNC110 (the core has no event for it)
        await asyncio.sleep(POLL_S)
    stop()


def _has_members(node: Node) -> bool:
    return any(each.overdue_s <= ABSENT_S and not each.has_left for each in node.read.members())

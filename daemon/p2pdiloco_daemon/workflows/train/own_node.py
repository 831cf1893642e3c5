"""Runs the owner's own node beside the bootstrap peer, as a supervised `p2pdiloco join`."""

import asyncio
import json
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from p2pdiloco.protocol.signed.credentials import NEVER
from p2pdiloco_bootstrap.membership.invite import BOOTSTRAPS_MAX
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OWNER_INVITE
from p2pdiloco_daemon.status.own_training import NodeNews
from p2pdiloco_daemon.status.rules.run import LITTLE_GAIN
from p2pdiloco_daemon.storage.lock_probe import is_in_use
from p2pdiloco_daemon.system.log_file import write_to_log_file
from p2pdiloco_daemon.system.processes.child_command import LEAVE_S, ChildCommand
from p2pdiloco_daemon.system.processes.command import (
    CommandOutput,
    Event,
)
from p2pdiloco_daemon.system.processes.forkserver import Forkserver

RESTARTS_MAX = 3
"""The limit on restarts. A node that is killed more often probably runs out of memory."""
POLL_S = 0.1

logger = logging.getLogger(__name__)


async def run_own_node(
    peer: BootstrapPeer,
    options: JoinOptions,
    forkserver: Forkserver | None,
    on_news: Callable[[NodeNews], object] | None = None,
) -> str | None:
    """Runs `join` until it exits, and stops it when cancelled.

    A node that is killed by a signal is restarted. Returns why the node has failed, or None if it
    has ended normally. `on_news` is None unless the bootstrap peer follows the run.
    """
    if not await _is_vacated(options.directory):
        return f"another process runs the node in {options.directory}"
    arguments = ["join", *options.to_argv()]
    for _ in range(1 + RESTARTS_MAX):
        invite = await asyncio.to_thread(_invite, peer)
        output = CommandOutput(_keep_line, partial(_take_event, on_news))
        try:
            node = await ChildCommand.start(arguments, forkserver, invite=invite, output=output)
        except OSError as error:
            return f"its node cannot be started: {error}"
        try:
            code = await node.wait()
        finally:
            await node.stop()  # The bootstrap peer still runs, and so hears the node leave.
        if on_news:
            on_news(NodeNews())
        if code == 0:
            return None
        if code > 0:
            return output.error or output.last_line
        logger.warning("this machine's node was killed by signal %d", -code)
    return "its node keeps being killed, probably for lack of memory; limit its use with `--memory`"


def _invite(peer: BootstrapPeer) -> str:
    """Returns the invite for the owner's own node. This blocks.

    Many routers do not route their outer address back into the home network, so an invite with
    announced addresses also names a local one.
    """
    options = peer.options
    addresses = peer.registry.run.addresses
    host = options.flags.listen
    port = options.flags.port
    if options.announced and port:
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
        family = "ip6" if ":" in host else "ip4"
        local = f"/{family}/{host}/tcp/{port}/p2p/{peer.identity.peer_id}"
        addresses = (*addresses[: BOOTSTRAPS_MAX - 1], local)
    return options.owner_files.default_invite(options.owner, addresses, NEVER, OWNER_INVITE)


async def _is_vacated(directory: Path) -> bool:
    """Waits for a leaving node to unlock the directory, and returns whether it has."""
    with suppress(TimeoutError):
        async with asyncio.timeout(LEAVE_S):
            while await asyncio.to_thread(is_in_use, directory):  # noqa: ASYNC110 (a file lock)
                await asyncio.sleep(POLL_S)
            return True
    return False


def _keep_line(line: str) -> None:
    write_to_log_file(f"this machine's node: {line}")


def _take_event(on_news: Callable[[NodeNews], object] | None, event: Event) -> None:
    """Passes the node's training progress to `on_news`, and logs its notes and warnings."""
    if event.kind == "loss" and on_news:
        on_news(NodeNews(*json.loads(event.text)))
    elif event.kind == "note":
        logger.info("this machine's node: %s", event.text)
    elif event.kind == "warning":
        # A bootstrap peer that follows the run gives this warning itself.
        is_repetition = on_news is not None and event.text.startswith(LITTLE_GAIN)
        if not is_repetition:
            logger.warning("this machine's node: %s", event.text)

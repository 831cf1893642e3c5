"""Saves the final model of a finished run, and leaves."""

import asyncio
import logging
import shlex
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.protocol.lineage import unpack_record
from p2pdiloco_daemon.shell.node_shell import NodeShell
from p2pdiloco_daemon.storage.store import Store

RETRY_S = 5.0
LAST_LOOK_S = 2.0
"""An open status page is updated once a second, and should show the end before the node leaves."""

logger = logging.getLogger(__name__)


def export_command(directory: Path) -> str:
    return f"p2pdiloco export model --from {shlex.quote(str(directory.absolute()))}"


async def leave_when_finished(
    shell: NodeShell,
    say: Callable[[str], None],
    leave: Callable[[], None] | None,
    unit: str = "token",
) -> None:
    """Reports the end of the run, and calls `leave` if there is one. Until then an amendment can
    take the run up again."""
    while True:
        await final_model_saved(shell)
        await asyncio.sleep(LAST_LOOK_S)
        if shell.finished.is_set():
            break
    node, command = shell.node, export_command(shell.storage.store.directory)
    tokens, how = node.strategy.tokens_merged, node.ending.explanation
    lines = [
        f"the run is finished after {tokens:,} {unit}s; {how}",
        f"export the final model: {command}",
        *(() if leave else ["this node serves it until you press Ctrl-C"]),
    ]
    with suppress(OSError):  # the terminal is gone, but the page says it too
        say("\n".join(lines))
    if leave:
        leave()


async def final_model_saved(shell: NodeShell) -> None:
    """Returns once the run is finished and its model is on disk. No later merge would repair a log
    that a full disk has left incomplete, so this does, for as long as it takes."""
    storage, num_tries = shell.storage, 0
    while await shell.finished.wait():
        held = [
            state for p in storage.replica.fragments if (state := storage.replica.state(p.index))
        ]
        unsaved = await storage.disk.run(_unsaved, storage.store, held)
        if not unsaved:
            return
        if num_tries == 1:
            logger.warning(
                "the final model is only in memory, so this node stays until it can be written: %s",
                storage.disk.error,
            )
        if num_tries:
            await asyncio.sleep(RETRY_S)
        num_tries += 1
        for state in unsaved:
            chain = shell.node.state.registers[state.fragment].chain
            if chain and shell.finished.is_set() and storage.replica.state(state.fragment) is state:
                storage.load(state, tuple(chain.records), following=(), before=None)


def _unsaved(store: Store, states: Sequence[FragmentState]) -> list[FragmentState]:
    return [state for state in states if _saved_digest(store, state.fragment) != state.digest]


def _saved_digest(store: Store, fragment: int) -> str | None:
    """Returns the digest of the state that a restart or an export would reach."""
    stored = store.load(fragment)
    if stored and stored.merges:
        return unpack_record(stored.merges[-1].record).state_digest
    return stored.state.digest if stored else None

"""The last steps of a member whose run has finished.

The node saves the final model, tells the user how to export it, and leaves. Until the bootstrap
peer is seen to have the model, the directory is marked as undelivered, and a node that stays keeps
serving it.
"""

import asyncio
import logging
import shlex
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path

from p2pdiloco_daemon.network.client import Refused
from p2pdiloco_daemon.storage.exports import export_command
from p2pdiloco_daemon.storage.files import disk_access, logging_store_errors
from p2pdiloco_daemon.storage.layout import UNDELIVERED_FILE
from p2pdiloco_daemon.training.shell.interface import Expected
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

RETRY_S = 5.0
"""The pause between two attempts to write the final model."""
LAST_POLL_S = 2.0
"""The delay before leaving, in which an open status page can show the end."""
ASK_S = 5.0
"""How often the bootstrap peer is asked whether it follows the merges, and the timeout for that."""

HOW_TO_FETCH = "To get it, run `p2pdiloco join` while the owner runs `train --stay` or `bootstrap`."

logger = logging.getLogger(__name__)


async def leave_when_finished(
    shell: NodeShell,
    say: Callable[[str], None],
    leave: Callable[[], None] | None,
    unit: str = "token",
    until_result: Callable[[], Awaitable[bool]] | None = None,
) -> None:
    """Waits until the run is finished and saved, reports that through `say`, and calls `leave`.

    If `leave` is None, the node stays and serves the model. `until_result` waits for the results,
    and returns whether the owner has signed one for this model. Until the report, a late merge or
    an amendment can still reopen the run, and all these steps are then repeated for its new end.
    """
    while True:
        await shell.finished.wait()
        this_end = shell.num_ends
        await final_model_saved(shell)
        shell.save()  # The user may stop the node during the wait, and export.
        has_result = await until_result() if until_result else False
        await asyncio.sleep(LAST_POLL_S)
        is_settled = has_result or _has_missed_final_model(shell)
        is_undelivered = not is_settled and await _is_undelivered(shell)
        if shell.finished.is_set() and shell.num_ends == this_end:
            break
    shell.save()  # An export reads the confirmation from the disk.
    await mark_undelivered(shell, is_undelivered)
    with suppress(OSError):  # The terminal may be gone. The page reports the end too.
        say("\n".join(_last_words(shell, unit, is_undelivered, stays=leave is None)))
    if leave:
        leave()
    elif is_undelivered:
        shell.start(deliver(shell), "delivery")


def _has_missed_final_model(shell: NodeShell) -> bool:
    """Returns whether the owner has a better model than ours, which nobody has confirmed."""
    progress = shell.node.read.progress()
    return progress.lacks_final_model and not progress.is_final


def _last_words(shell: NodeShell, unit: str, is_undelivered: bool, stays: bool) -> Iterator[str]:
    """Yields the lines that tell the user how the run has ended, and what to do next."""
    progress = shell.node.read.progress()
    directory = shell.storage.store.directory
    if _has_missed_final_model(shell):
        yield f"the run is finished, but {progress.end_explanation}. {HOW_TO_FETCH}"
        return
    tokens = progress.tokens_merged
    yield f"the run is finished after {tokens:,} {unit}s; {progress.end_explanation}"
    if is_undelivered and not stays:
        yield _owner_lacks_it(directory, progress.is_final)
    which = "the final model" if progress.is_final else "this unconfirmed model"
    yield f"export {which}: {export_command(directory, shell.node.config.run_id)}"
    if stays:
        yield "this node serves it until you press Ctrl-C"


async def deliver(
    shell: NodeShell, until_result: Callable[[], Awaitable[object]] | None = None
) -> None:
    """Waits while the core serves the final model, and then tells the user the outcome.

    The wait ends when the bootstrap peer has the model, when it turns out to keep no model, or when
    the run resumes. Unless it has resumed, `until_result` is then awaited too.
    """
    node = shell.node
    heads_before = node.read.heads()
    while True:
        await asyncio.sleep(ASK_S)
        if not node.read.progress().is_ending:
            break
        if shell.finished.is_set() and not await _is_undelivered(shell):
            break
    if node.read.progress().is_ending:
        await final_model_saved(shell)
        shell.save()
        if node.read.heads() != heads_before:
            command = export_command(shell.storage.store.directory, node.config.run_id)
            replaced = f"the run's model has replaced this node's own, so export again: {command}"
            shell.tell(replaced, is_essential=True)
        else:
            is_delivered = node.read.progress().is_delivered
            has = "has the final model now" if is_delivered else "keeps no model"
            shell.tell(f"the owner's machine {has}", is_essential=True)
        if until_result:
            await until_result()
    await mark_undelivered(shell, False)


async def final_model_saved(shell: NodeShell) -> None:
    """Waits until the run is finished and its model is on disk.

    Failed writes are retried without limit, because no later merge will repair the log.
    """
    storage = shell.storage
    num_tries = 0
    while await shell.finished.wait():
        states = (storage.replica.state(fragment.index) for fragment in storage.replica.fragments)
        held = [state for state in states if state]
        unsaved = await storage.disk.run(storage.unsaved, held)
        if not unsaved:
            shell.has_saved_final_model = shell.finished.is_set()
            await _drop_old_model(shell)
            return
        if num_tries == 1:
            logger.warning(
                "the final model is only in memory, so this node stays until it can be written. %s",
                storage.disk.error,
            )
        if num_tries > 0:
            await asyncio.sleep(RETRY_S)
        num_tries += 1
        for state in unsaved:
            chain = shell.node.read.fragment(state.fragment).chain
            is_still_current = storage.replica.state(state.fragment) is state
            if chain and shell.finished.is_set() and is_still_current:
                # Loading the current state again has the storage write it as a snapshot.
                storage.load(state, tuple(chain.records), following=(), before=None)


async def _drop_old_model(shell: NodeShell) -> None:
    """Drops a fallback that was kept only because the final model could not be written."""
    async with shell.storage.fallback_lock:
        if shell.finished.is_set():
            with logging_store_errors():
                await shell.storage.disk.run(shell.storage.fallback.drop)


async def _is_undelivered(shell: NodeShell) -> bool:
    """Returns whether the bootstrap peer lacks the final model, and may still want it."""
    node = shell.node
    bootstrap_peer = node.config.bootstrap_peer
    if bootstrap_peer is None or node.read.progress().is_delivered:
        return False
    try:
        async with asyncio.timeout(ASK_S):
            await shell.exchange.get(bootstrap_peer, "/v1/message", 0)
    except Expected as error:  # Only a bootstrap peer that follows the merges has that route.
        return not (isinstance(error, Refused) and error.status == HTTPStatus.NOT_FOUND)
    return True


def _owner_lacks_it(directory: Path, is_final: bool) -> str:
    """Returns the warning for a node that leaves although the owner may lack its model."""
    command = f"p2pdiloco join --dir {shlex.quote(str(directory.absolute()))}"
    if not is_final:
        return (
            "the owner's machine was not seen with this model, so the owner may lack it or "
            f"have a better one; to compare the two while the owner is online: {command}"
        )
    return (
        "the owner's machine was not seen to get the final model, so the owner may lack it; "
        f"to serve it at any time: {command}"
    )


async def mark_undelivered(shell: NodeShell, is_undelivered: bool) -> None:
    """Creates or removes the file that tells a later `join` to serve the model to the owner."""
    path = shell.storage.store.directory / UNDELIVERED_FILE
    change = path.touch if is_undelivered else partial(path.unlink, missing_ok=True)
    with logging_store_errors(), disk_access(path):
        await shell.storage.disk.run(change)

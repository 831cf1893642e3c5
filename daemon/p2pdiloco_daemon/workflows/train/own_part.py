"""The part of `p2pdiloco train` that waits for the end of the run, and exports the final model.

Meanwhile, the owner can end any wait by pressing Enter. Afterwards, members get a moment to fetch
the final model.
"""

import asyncio
import os
import termios
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from p2pdiloco.errors import UserError
from p2pdiloco.protocol.signed.orders import Finish, OrderBody, Start
from p2pdiloco.views import MemberView
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer, BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.members_writer import MembersWriter
from p2pdiloco_daemon.owner.bootstrap_peer.observer import Observer
from p2pdiloco_daemon.status.findings import Remaining
from p2pdiloco_daemon.status.progress_line import print_result
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.system.waiting import Changes, first_of, in_background
from p2pdiloco_daemon.workflows.train.export import FinalExport

FAREWELL_S = 20.0
"""The longest wait, after the export, for members that still lack the final model."""
_STDIN = 0


@dataclass(frozen=True, slots=True)
class OwnPart:
    """The `Companion` that `train` runs beside the owner's node."""

    export: FinalExport
    stays: bool
    """Whether the node keeps running after the export, until Ctrl-C."""

    async def run(self, peer: BootstrapPeer, observer: Observer, members: MembersWriter) -> None:
        """Waits for the result and exports it. Raises UserError if the run gives no result."""
        conclusion = observer.conclusion
        async with in_background(_go_on_at_enter(peer, observer), "Enter"):
            saving = self.export.write_early(observer.evaluating)
            await first_of(saving, observer.workload.raise_on_failure())
        if not peer.options.serves_final_model:  # The export may need the learner's memory.
            await observer.model_work.is_unloaded.wait()
        await members.write()  # The model card credits the members in this file.
        if problem := await observer.workload.why_no_result():
            raise UserError(f"no model is exported: {problem}")
        await self.export.write(observer.evaluating)
        conclusion.is_exported = True
        print_result(peer.status.build(), self.export.paths)
        await conclusion.until_stored()
        if self.stays:
            self.export.say_last_words()
            model = "" if observer.model_work.is_unloaded.is_set() else " with the final model"
            peer.options.say(f"the page stays up{model}, and late members are served, until Ctrl-C")
            await asyncio.Event().wait()
        await _until_all_have_the_model(peer, observer)
        peer.options.say("to see the result on the page again, add --stay")


async def _until_all_have_the_model(peer: BootstrapPeer, observer: Observer) -> None:
    """Waits a while for members that are online without the final model or the result.

    The wait goes on for as long as one of them downloads the chosen weights.
    """
    shell = observer.shell
    publisher = observer.evaluating.publisher
    read = shell.node.read

    def lacks_model(member: MemberView) -> bool:
        beat = member.heartbeat
        has_model = beat and beat.is_drained and beat.heads == read.heads()
        return member.is_alive and (not has_model or publisher.is_owed_to(member.peer))

    def have_all_the_model() -> bool:
        is_anybody_joining = any(each.is_joining for each in peer.registry.entries.values())
        return not (is_anybody_joining or any(map(lacks_model, read.members())))

    now = asyncio.get_running_loop().time
    began_at = now()
    has_told = False
    while (left_s := max(began_at, publisher.last_sent_at) + FAREWELL_S - now()) > 0:
        with suppress(TimeoutError):
            return await asyncio.wait_for(shell.changes.until(have_all_the_model), left_s)
        if not has_told and publisher.last_sent_at > began_at:
            peer.options.say("sending the chosen model to the members; Ctrl-C leaves without that")
            has_told = True


async def _go_on_at_enter(peer: BootstrapPeer, observer: Observer) -> None:
    """Lets the owner press Enter to end a wait, without a second terminal.

    Enter orders `start` while the run waits for members before or during the training. It orders
    `finish` while the run's end waits for missing members, and afterwards skips the evaluation.
    """
    node = observer.shell.node
    changes = observer.shell.changes
    options = peer.options
    if node.read.progress().awaits_start and not node.read.progress().tokens_merged:
        await _order_at_enter(options, changes, Start(), lambda: node.read.progress().awaits_start)

    def awaits_evaluation() -> bool:
        return (
            observer.conclusion.remaining() not in (None, Remaining.EXPORT)
            and not observer.conclusion.is_skipping
        )

    while True:
        await changes.until(
            lambda: (
                node.read.progress().awaits_partners
                or node.read.attendance().why_waiting
                or awaits_evaluation()
            )
        )
        if awaits_evaluation() and not node.read.progress().awaits_partners:
            await _skip_at_enter(options, observer)
            continue
        if node.read.attendance().why_waiting:
            await _order_at_enter(
                options, changes, Start(), lambda: node.read.attendance().why_waiting
            )
            await changes.until(lambda: not node.read.attendance().why_waiting)
            continue
        await _order_at_enter(
            options, changes, Finish(), lambda: node.read.progress().awaits_partners
        )
        await changes.until(lambda: not node.read.progress().awaits_partners)


async def _order_at_enter(
    options: BootstrapPeerOptions, changes: Changes, order: OrderBody, waits: Callable[[], object]
) -> None:
    """Issues `order` if the owner presses Enter while `waits()` is still true."""
    caveat = "; the run cannot be extended then" if isinstance(order, Finish) else ""
    if await _is_entered(
        options, changes, f"{order.kind} without those who are missing{caveat}", waits
    ):
        with logging_store_errors():
            await asyncio.to_thread(options.issue, order)


async def _skip_at_enter(options: BootstrapPeerOptions, observer: Observer) -> None:
    """Skips the evaluation if the owner presses Enter, which is offered once for all its parts."""
    changes = observer.shell.changes

    def waits() -> bool:
        progress = observer.shell.node.read.progress()
        is_over = progress.is_ending or observer.conclusion.remaining()
        return bool(is_over) and not (progress.awaits_partners or observer.conclusion.is_skipping)

    purpose = "skip the evaluation, and export now"
    if observer.conclusion.remaining() is Remaining.CHECK:
        purpose = "skip the evaluation, and export after this check"
    elif observer.conclusion.remaining() is Remaining.RESULTS:
        purpose = "export without those results"
    if await _is_entered(options, changes, purpose, waits):
        observer.conclusion.skip_evaluation()
    await changes.until(lambda: not waits())


async def _is_entered(
    options: BootstrapPeerOptions, changes: Changes, purpose: str, waits: Callable[[], object]
) -> bool:
    """Returns whether the owner presses Enter while `waits()` is still true."""
    loop = asyncio.get_running_loop()
    entered = asyncio.Event()
    if not _clear_input():
        return False
    options.say(f"press Enter to {purpose}")
    loop.add_reader(_STDIN, entered.set)
    try:
        await first_of(entered.wait(), changes.until(lambda: not waits()))
    finally:
        loop.remove_reader(_STDIN)
    return entered.is_set() and _clear_input() and bool(waits())


def _clear_input() -> bool:
    """Discards pending keyboard input. Returns False unless we are a terminal's foreground job."""
    with suppress(OSError, termios.error):
        if os.tcgetpgrp(_STDIN) == os.getpgrp():
            termios.tcflush(_STDIN, termios.TCIFLUSH)
            return True
    return False

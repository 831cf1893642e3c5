"""The part of `p2pdiloco train` that trains on the owner's machine and exports the final model."""

import asyncio
import logging
import os
import termios
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace

from p2pdiloco.errors import UserError
from p2pdiloco.protocol.signed.orders import Finish, OrderBody, Start
from p2pdiloco.views import MemberView
from p2pdiloco_daemon.limits.files import load_record
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer, BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OWNER_INVITE
from p2pdiloco_daemon.owner.bootstrap_peer.members_writer import MembersWriter
from p2pdiloco_daemon.owner.bootstrap_peer.observer import Observer
from p2pdiloco_daemon.status.own_training import NodeNews
from p2pdiloco_daemon.status.states import Remaining
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.progress import CountFollower
from p2pdiloco_daemon.system.waiting import first_of
from p2pdiloco_daemon.workflows.train.own_node import run_own_node

FAREWELL_S = 20.0
"""The longest wait for members to leave, since relayed ones need the bootstrap peer until then."""
POLL_S = 0.2
_STDIN = 0
_NOT_SERVED = "the final model is not served: %s"

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class OwnPart:
    """The `Companion` that `train` runs beside the bootstrap peer."""

    node: JoinOptions
    """The options of the owner's own node."""
    forkserver: Forkserver | None
    export: Callable[[bool, CountFollower | None], Awaitable[None]]
    """Exports the model, given whether it may evaluate it, and where its progress goes.

    If the bootstrap peer's evaluation has failed, one during the export might hang.
    """
    stays: bool
    """Whether the bootstrap peer keeps running after the export, until Ctrl-C."""
    must_train_here: bool
    """Whether the owner gave options for training here, so that a node that fails is an error."""
    node_stays: bool = False
    """Whether the node keeps answering with the final model, for as long as this peer `stays`."""
    trains: bool = True
    """Whether the owner's node is started at all."""

    async def run(
        self, peer: BootstrapPeer, observer: Observer | None, members: MembersWriter
    ) -> None:
        """Trains to the end and exports. Raises UserError if this machine cannot do its part, or
        the run gives no result."""
        if observer:
            await self._run_with_observer(peer, observer, members)
        elif self.trains:
            await self._run_without_observer(peer)
        else:
            raise UserError(
                "this machine cannot follow the run, so with --no-train it has no model to export; "
                "`p2pdiloco bootstrap` serves the run to others"
            )

    async def _run_with_observer(
        self, peer: BootstrapPeer, observer: Observer, members: MembersWriter
    ) -> None:
        async with asyncio.TaskGroup() as tasks:
            training = tasks.create_task(self._train(peer, observer), name="own node")
            asking = tasks.create_task(_go_on_at_enter(peer, observer), name="Enter")
            await first_of(
                observer.conclusion.concluded.wait(),
                observer.evaluating.workload.raise_on_failure(),
            )
            asking.cancel()
            # The owner's node knows no deadline, and still waits for the partners given up here.
            is_unconfirmed = not observer.shell.node.read.progress().is_final
            if not (peer.options.time_limit and is_unconfirmed):
                await first_of(
                    self._until_all_left(observer, training), observer.conclusion.until_skipping()
                )
            if not self.node_stays:
                training.cancel()
                await asyncio.wait((training,))
            await members.write()  # The export learns from this file that the run has ended.
            if problem := await observer.evaluating.workload.why_no_result():
                raise UserError(f"no model is exported: {problem}")
            may_evaluate = not (observer.evaluation().problem or observer.conclusion.is_skipping)
            await self.export(may_evaluate, observer.evaluating.export)
            observer.conclusion.is_exported = True
            if observer.conclusion.is_skipping:  # The export has not waited for the members.
                await self._until_all_left(observer, training)
            if self.stays:
                _say_that_it_stays(peer, has_model=not training.done())
                await asyncio.Event().wait()
            peer.options.say("to see the result on the page again, add --stay")

    async def _run_without_observer(self, peer: BootstrapPeer) -> None:
        """Trains and exports when the bootstrap peer does not follow the merges.

        Only the node's exit shows that the run has ended, so a node that is to stay is started
        again.
        """
        problem = await self._run_node(peer, stays=False)
        if problem:
            raise UserError(
                f"this machine can neither follow the run nor train in it: {problem}. "
                "`p2pdiloco bootstrap` serves the run to others"
            )
        record = await asyncio.to_thread(load_record, self.node.directory)
        if record.ended != "finished":
            return
        await self.export(True, None)
        if self.node_stays:
            _say_that_it_stays(peer, has_model=True)
            problem = await self._run_node(peer, stays=True)
            if problem:
                logger.warning(_NOT_SERVED, problem)
        if self.stays:
            _say_that_it_stays(peer, has_model=False)
            await asyncio.Event().wait()

    async def _run_node(
        self,
        peer: BootstrapPeer,
        *,
        stays: bool,
        on_news: Callable[[NodeNews], object] | None = None,
    ) -> str | None:
        # A node remembers --stay from earlier starts, unless it is told to forget it.
        options = replace(self.node, stay=stays, forget=(*self.node.forget, "stay"))
        return await run_own_node(peer, options, self.forkserver, on_news)

    async def _until_all_left(self, observer: Observer, training: asyncio.Task[None]) -> None:
        """Waits a while for all members to leave, except the owner's node if that is to stay."""
        node = observer.shell.node

        def is_awaited(member: MemberView) -> bool:
            stays = self.node_stays and observer.invite_name_of(member.peer) == OWNER_INVITE
            return member.is_alive and not stays

        with suppress(TimeoutError):
            async with asyncio.timeout(FAREWELL_S):
                if not self.node_stays:
                    await asyncio.wait((training,))
                await _until(lambda: not any(map(is_awaited, node.read.members())))

    async def _train(self, peer: BootstrapPeer, observer: Observer) -> None:
        """Runs the owner's node, and tells the owner if it stops before the run ends."""
        if not self.trains:
            return

        def on_news(news: NodeNews) -> None:
            observer.own.take(news, observer.shell.node.read.progress().tokens_merged)

        problem = await self._run_node(peer, stays=self.node_stays, on_news=on_news)
        if problem and self.node_stays and observer.conclusion.concluded.is_set():
            logger.warning(_NOT_SERVED, problem)  # the export goes on
            return
        if problem and self.must_train_here:
            raise UserError(f"this machine cannot train: {problem}")
        if problem:
            logger.warning("`train` does not train here: %s", problem)
        if not observer.shell.node.read.progress().is_ending:
            logger.warning(
                "other members can continue, and `train` exports at the end; Ctrl-C stops it"
            )


def _say_that_it_stays(peer: BootstrapPeer, *, has_model: bool) -> None:
    model = " with the final model" if has_model else ""
    peer.options.say(f"the page stays up{model}, and late members are served, until Ctrl-C")


async def _go_on_at_enter(peer: BootstrapPeer, observer: Observer) -> None:
    """Lets the owner press Enter to end a wait, without a second terminal."""
    node = observer.shell.node
    options = peer.options
    if node.read.progress().awaits_start and not node.read.progress().tokens_merged:
        await _order_at_enter(options, Start(), lambda: node.read.progress().awaits_start)

    def awaits_evaluation() -> bool:
        return (
            observer.conclusion.remaining() not in (None, Remaining.EXPORT)
            and not observer.conclusion.is_skipping
        )

    while True:
        await _until(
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
            await _order_at_enter(options, Start(), lambda: node.read.attendance().why_waiting)
            await _until(lambda: not node.read.attendance().why_waiting)
            continue
        await _order_at_enter(options, Finish(), lambda: node.read.progress().awaits_partners)
        await _until(lambda: not node.read.progress().awaits_partners)


async def _order_at_enter(
    options: BootstrapPeerOptions, order: OrderBody, waits: Callable[[], object]
) -> None:
    """Issues `order` if the owner presses Enter while `waits()` is still true."""
    caveat = "; the run cannot be extended then" if isinstance(order, Finish) else ""
    if await _is_entered(options, f"{order.kind} without those who are missing{caveat}", waits):
        with logging_store_errors():
            await asyncio.to_thread(options.issue, order)


async def _skip_at_enter(options: BootstrapPeerOptions, observer: Observer) -> None:
    """Skips the evaluation if the owner presses Enter, which is offered once for all its parts."""

    def waits() -> bool:
        progress = observer.shell.node.read.progress()
        is_over = progress.is_ending or observer.conclusion.remaining()
        return bool(is_over) and not (progress.awaits_partners or observer.conclusion.is_skipping)

    purpose = "skip the evaluation, and export now"
    if observer.conclusion.remaining() is Remaining.CHECK:
        purpose = "skip the evaluation, and export after this check"
    elif observer.conclusion.remaining() is Remaining.RESULTS:
        purpose = "export without those results"
    if await _is_entered(options, purpose, waits):
        observer.conclusion.skip_evaluation()
    await _until(lambda: not waits())


async def _is_entered(
    options: BootstrapPeerOptions, purpose: str, waits: Callable[[], object]
) -> bool:
    """Returns whether the owner presses Enter while `waits()` is still true."""
    loop = asyncio.get_running_loop()
    entered = asyncio.Event()
    if not _clear_input():
        return False
    options.say(f"press Enter to {purpose}")
    loop.add_reader(_STDIN, entered.set)
    try:
        await first_of(entered.wait(), _until(lambda: not waits()))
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


async def _until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110 (the core has no event for it)
        await asyncio.sleep(POLL_S)

"""The standby, through which every start of a node passes.

It serves the status page without torch, and waits for as long as the node is paused. It then
imports torch, while the page keeps answering. Between two runs of `join --follow`, it waits for the
next one instead.
"""

import asyncio
import logging
import os
import sys
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path

from aiohttp import web

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.obstacles import OBSTACLES
from p2pdiloco_daemon.limits.record import Record
from p2pdiloco_daemon.member.delivery_lease import lease_ended
from p2pdiloco_daemon.member.following.node_chain import history_of
from p2pdiloco_daemon.member.following.waiting import Waiting, is_between_runs
from p2pdiloco_daemon.member.handover import InheritedFds
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.member.saved_progress import node_progress
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.api_routes import api_error
from p2pdiloco_daemon.status.app import build_app, serving_page
from p2pdiloco_daemon.storage.layout import is_undelivered
from p2pdiloco_daemon.storage.node_directory import NodeDirectory, open_directory
from p2pdiloco_daemon.system.imports import import_lasting
from p2pdiloco_daemon.system.log_file import close_log_file
from p2pdiloco_daemon.system.output import finish_output
from p2pdiloco_daemon.system.signals import stop_signals
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.system.waiting import first_of
from p2pdiloco_daemon.training.learner.supervision.listener import (
    ScriptListener,
    listening_for_scripts,
)
from p2pdiloco_daemon.training.reporting.status import StatusBuilder

APP = "p2pdiloco_daemon.member.app"
"""The module whose import loads torch and hivemind."""

logger = logging.getLogger(__name__)


class StandbyOutcome(Enum):
    """What the process has to do when its standby ends."""

    RUN = auto()
    """Run the node. Torch is imported by then."""
    RESTART = auto()
    """Exec a new standby, because torch is imported but the node must pause or apply new limits."""
    NEXT_RUN = auto()
    """Hand over to the node that `Standby.waiting` has prepared."""
    EXIT = auto()
    """Exit, because of a signal, the end of the lease, or a request to leave the run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Standby:
    """A node that has its directory and its page, but has not started to work."""

    inherited: InheritedFds
    control: Controller
    node_dir: NodeDirectory
    peer_id: str
    attaches: bool
    supervisor_fd: int | None
    serve_until: float | None = None
    """The deadline in Unix seconds, if the node only serves a final model under a lease."""
    is_unconfirmed: bool = False
    """Whether the node has finished with a model that may not be the final one."""
    follows: str | None = None
    """Says whom the machine follows, if it does."""
    waiting: Waiting | None = None
    """The wait for the owner's next run, if the node has nothing to do in its own."""

    def wait(self) -> StandbyOutcome:
        """Waits until the node may run, must restart or should exit, and returns which.

        Before it returns RUN, a thread has imported `APP` and has been joined, so the process can
        fork safely.
        """
        if APP in sys.modules and not self.waiting:  # This is a fork of a process with torch.
            if self.control.status.pause:
                return StandbyOutcome.RESTART
            self._begin()
            return StandbyOutcome.RUN
        return asyncio.run(self._serve()) or StandbyOutcome.EXIT

    async def _serve(self) -> StandbyOutcome | None:
        """Serves the page until the next step is known. Returns None after a second signal."""
        control = self.control
        importing = asyncio.Event()
        name = self.control.state.record.name
        builder = StatusBuilder.of_member(self.node_dir, self.peer_id, name)
        builder.page_url = self.inherited.page.url
        builder.follows = self.follows
        builder.sentence = "Starting: loading torch."

        def read() -> view.Status:
            status = self.waiting.shown(builder.build()) if self.waiting else builder.build()
            if control.status.pause or self.serve_until or self.waiting:
                status = replace(status, learner=view.Learner(state=view.LearnerState.STOPPED))
            return control.shown(status, self.is_unconfirmed)

        async def refuse(_request: web.Request) -> web.Response:
            """Answers a request for a completion with status 503, and says what the node is
            doing."""
            return web.json_response(api_error(503, read().sentence), status=503)

        async def expire() -> None:
            """Stops the node when its lease ends, as a signal would."""
            await lease_ended(self.node_dir.directory, self.serve_until)
            signalled.set()

        def is_ending() -> bool:
            return signalled.is_set() or control.has_left

        def exit_if_importing() -> None:
            """Exits at once if the node ends during the import, which cannot be interrupted and may
            take minutes."""
            if is_ending() and importing.is_set():
                close_log_file()
                finish_output()
                os._exit(0)

        with stop_signals(self.supervisor_fd) as signalled:
            page = build_app(
                read,
                self.inherited.page.token,
                take_served=lambda _report: None,  # A standby has no merges to pace.
                complete=refuse,
                act=control.act,
                goes_on=lambda: not is_ending(),
            )
            async with AsyncExitStack() as stack:
                stack.callback(exit_if_importing)
                await stack.enter_async_context(control.watching())
                await stack.enter_async_context(serving_page(page, self.inherited.listener))
                if self.attaches:
                    url = self.inherited.page.url_with_token
                    scripts = ScriptListener(lambda: read().sentence, url)
                    await self._listen_for_scripts(stack, scripts)
                await first_of(
                    signalled.wait(),
                    expire(),
                    control.until(lambda: control.has_left),
                    self._prepare(importing),
                )
            return StandbyOutcome.EXIT if is_ending() else self._outcome()
        return None

    async def _prepare(self, importing: asyncio.Event) -> None:
        """Waits for the next run, or else makes this process ready for the node's own."""
        if self.waiting:
            await self.waiting.until_invited()
        else:
            await self._import_after_pause(importing)

    def _outcome(self) -> StandbyOutcome:
        if self.waiting:
            return StandbyOutcome.NEXT_RUN
        return StandbyOutcome.RESTART if self.control.must_stop else StandbyOutcome.RUN

    async def _listen_for_scripts(self, stack: AsyncExitStack, scripts: ScriptListener) -> None:
        """Opens the socket for scripts. If a full disk refuses it, the standby does without."""
        try:
            await stack.enter_async_context(listening_for_scripts(self.node_dir.directory, scripts))
        except (UserError, OSError) as error:
            logger.warning("no script can attach until the node has started: %s", error)

    async def _import_after_pause(self, importing: asyncio.Event) -> None:
        """Waits until no pause holds, and then imports torch. Each reason for a pause is logged.

        `importing` is set during the import.
        """
        control = self.control
        while pause := control.status.pause:
            level = logging.WARNING if pause.cause in OBSTACLES else logging.INFO
            logger.log(level, "%s", pause.sentence, extra=ESSENTIAL)
            await control.until(lambda: control.status.pause != pause)
            if control.has_left:
                return
        self._begin()
        importing.set()
        await asyncio.to_thread(import_lasting, APP)
        importing.clear()

    def _begin(self) -> None:
        """Tells the controller that the node starts, and sets the number of threads."""
        self.control.begin()
        # torch reads these once, on import, and children are forked after that.
        os.environ.update(OMP_NUM_THREADS=str(self.control.threads), GOMP_SPINCOUNT="0")


def build_standby(options: JoinOptions, inherited: InheritedFds, control: Controller) -> Standby:
    """Returns the standby of the node in `options.directory`, creating its key if it has none."""
    node_dir = open_directory(options.directory, None)
    identity = Identity.load_or_create(node_dir.identity_path)
    name = control.state.record.name
    is_waiting = is_between_runs(options, control.state, node_dir.membership_id)
    return Standby(
        inherited=inherited,
        control=control,
        node_dir=node_dir,
        peer_id=identity.peer_id,
        attaches=options.attach,
        supervisor_fd=options.supervisor_fd,
        serve_until=options.serve_until,
        is_unconfirmed=_is_unconfirmed(options.directory, control.state.record),
        follows=history_of(options.directory, name) if options.follow else None,
        waiting=Waiting(options, node_dir, control) if is_waiting else None,
    )


def _is_unconfirmed(directory: Path, record: Record) -> bool:
    """Returns whether the node has finished with a model that may not be the final one."""
    if record.ended != "finished" and not is_undelivered(directory):
        return False
    try:
        saved = node_progress(directory)
    except UserError as error:  # This error must not end a paused node.
        logger.warning("it is not known whether this node's model is the final one: %s", error)
        return True
    return saved.has_finished and not saved.is_final

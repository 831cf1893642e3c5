"""Waits between two runs, in the standby of the last run's node, until the owner offers another."""

import asyncio
import logging
from dataclasses import dataclass, replace

from p2pdiloco.errors import P2PDilocoError, ShortageError, UserError
from p2pdiloco_bootstrap.libp2p.without_torch import leave_out_torch
from p2pdiloco_bootstrap.membership.rendezvous import Answer
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.obstacles import pause_for_room
from p2pdiloco_daemon.limits.record import ControlState, why_ended
from p2pdiloco_daemon.member.following.node_chain import NextNode, prepare_next_node
from p2pdiloco_daemon.member.following.offers import next_run, offered_runs, pass_over, wanted_run
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.status.findings import Cause, Finding
from p2pdiloco_daemon.status.view import Status
from p2pdiloco_daemon.storage.layout import is_undelivered
from p2pdiloco_daemon.storage.node_directory import NodeDirectory, open_directory
from p2pdiloco_daemon.system.disk import advice_for_space
from p2pdiloco_daemon.system.terminal import ESSENTIAL, say
from p2pdiloco_daemon.system.waiting import first_of
from p2pdiloco_daemon.training.run_result import saved_result

POLL_S = 10.0
"""The pause between two questions, which adds up to this much to the start of a run."""

HEADLINE = "Waiting for the owner's next run."
ADVICE = "This machine may sleep meanwhile. `p2pdiloco leave` ends the wait."
NO_MEMBER = (
    "the owner has revoked this machine's invite, or it has expired unused, so no further run "
    "comes; ask for a new one, and give it to `p2pdiloco join --follow`"
)

logger = logging.getLogger(__name__)


def is_between_runs(options: JoinOptions, state: ControlState, membership_id: str) -> bool:
    """Returns whether a node with `--follow` has nothing to do in its own run."""
    is_done = state.record.ended == "finished" and not is_undelivered(options.directory)
    return options.follow and (is_done or membership_id in state.set_aside)


class Waiting:
    """The wait for the next run. The process can never import torch after it, and must exec."""

    def __init__(self, options: JoinOptions, node_dir: NodeDirectory, control: Controller) -> None:
        self.next: NextNode | None = None
        """The node to hand over to, once `until_invited` has returned."""
        self._options = options
        self._node_dir = node_dir
        self._control = control
        control.idle()
        self._meter = _Meter()
        self._is_disk_full = False
        signed = node_dir.spec()
        result = saved_result(node_dir.directory, signed) if signed else None
        self._result = result.summary if result else None

    def shown(self, status: Status) -> Status:
        """Returns the last run's status, saying whom we follow and what we have passed over."""
        reasons = (note.reason for note in self._control.state.set_aside.values() if note.reason)
        detail = " ".join(filter(None, [status.follows, *reasons]))
        finding = Finding.of(Cause.AWAITING_RUN, HEADLINE, detail, ADVICE)
        sentence = f"{HEADLINE} {detail}"
        return replace(status, sentence=sentence, findings=[finding], result=self._result)

    async def until_invited(self) -> None:
        """Asks until the next node is prepared. Raises UserError if the owner has revoked us."""
        leave_out_torch()
        control = self._control
        control.follow(self._meter)
        control.on_resume = control.state.set_aside.clear
        words = "waiting for the owner's next run; Ctrl-C or `p2pdiloco leave` ends that"
        logger.info("%s", words, extra=ESSENTIAL)
        while self.next is None:
            await control.until(lambda: not self._is_paused())
            await first_of(self._keep_asking(), control.until(self._is_paused))

    def _is_paused(self) -> bool:
        return self._control.status.pause is not None

    async def _keep_asking(self) -> None:
        from p2pdiloco_daemon.member.following.rendezvous_client import rendezvous_client

        control = self._control
        limits = control.limits
        async with rendezvous_client(self._node_dir, self._options) as client:
            while True:
                was_disk_full = self._is_disk_full
                if was_disk_full:
                    await asyncio.to_thread(self._probe_disk)
                if (control.limits, self._is_disk_full) != (limits, was_disk_full):
                    limits = control.limits
                    control.state.set_aside.clear()  # What was passed over may fit now.
                answer = await client.ask(is_disk_full=self._is_disk_full)
                self._meter.num_bytes += client.take_traffic()
                if answer and not answer.is_member:
                    raise UserError(NO_MEMBER)
                await asyncio.to_thread(self._take, answer)
                if self.next:
                    return
                await asyncio.sleep(POLL_S)

    def _take(self, answer: Answer | None) -> None:
        state = self._control.state
        run = next_run(answer, self._node_dir, state)
        if run is None:
            return
        try:
            self._probe_disk()
            if self._is_disk_full:
                raise ShortageError(
                    f"the disk of {run.directory} is full; {advice_for_space()}", "disk"
                )
            self.next = prepare_next_node(run, self._options, state)
        except P2PDilocoError as error:
            pass_over(state, run.membership_id, run.directory, error)
        else:
            logger.info("joining the owner's run in %s", run.directory, extra=ESSENTIAL)

    def _probe_disk(self) -> None:
        self._is_disk_full = pause_for_room(self._node_dir.directory) is not None


def tell_of_next_run(options: JoinOptions) -> None:
    """Says whether the owner has another run, if nothing is left to do in the node's own."""
    node_dir = open_directory(options.directory, None)
    if node_dir.rendezvous and why_ended(options.directory) == "finished":
        asyncio.run(_ask_once(options, node_dir))


async def _ask_once(options: JoinOptions, node_dir: NodeDirectory) -> None:
    from p2pdiloco_daemon.member.following.rendezvous_client import rendezvous_client

    async with rendezvous_client(node_dir, options) as client:
        answer = await client.ask()
    if answer is None:
        say("the owner is serving no run just now; `p2pdiloco join --follow` waits for the next")
    elif not answer.is_member:
        say(NO_MEMBER)
    elif await asyncio.to_thread(lambda: wanted_run(offered_runs(answer, node_dir), node_dir, {})):
        say("the owner has a new run for you; `p2pdiloco join --follow` takes it")
    else:
        say("the owner has no new run for you; `p2pdiloco join --follow` waits for the next")


@dataclass
class _Meter:
    """Counts the traffic of the wait for the controller. There is too little of it to cap."""

    num_bytes: int = 0

    def cap_upload(self, bytes_per_s: float | None) -> None:
        pass

    def set_traffic_limited(self, is_limited: bool) -> None:
        pass

    def total_bytes(self) -> int:
        return self.num_bytes

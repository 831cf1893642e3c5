"""Keeps the last model in which all members had a part, and tells the owner how to export it."""

import asyncio
import logging

from p2pdiloco.node import Node
from p2pdiloco_daemon.owner.bootstrap_peer.retention import Candidate, CheckpointRetention
from p2pdiloco_daemon.system.terminal import ESSENTIAL

POLL_S = 0.25
"""This is far shorter than a round that waits in vain for a member."""

logger = logging.getLogger(__name__)


class AbsenceWatcher:
    """Watches the core's `Attendance`, in a run on the members' own data."""

    def __init__(self, node: Node, retention: CheckpointRetention, export_command: str) -> None:
        self._read = node.read
        self._retention = retention
        self._export_command = export_command
        self._held: Candidate | None = None
        """The last model with all members, until one of them goes."""
        self._digests: tuple[str, ...] = ()
        """The state digests of the model that was held last."""
        self._epoch = 0

    async def run(self) -> None:
        """Keeps the model when a member goes, and says so if the run continues without it."""
        told = ""
        while True:
            await asyncio.sleep(POLL_S)
            self._forget_after_rollback()
            if not any(each.size for each in self._read.attendance().absent):
                self._hold_model()
            elif self._held:
                self._retention.keep_with_all_members(self._held)
                self._held = None
            advice = self._advice()
            if advice and advice != told:
                logger.warning("%s", advice)
                told = advice

    async def tell_of_waits(self) -> None:
        """Logs each new wait, since the progress line is cut short, and rare without a terminal."""
        told: set[tuple[str, bool]] = set()
        while True:
            await asyncio.sleep(POLL_S)
            attendance = self._read.attendance()
            awaited = {(each.invite, each.is_downloading) for each in attendance.awaited}
            if awaited - told:
                logger.info("%s", attendance.why_waiting, extra=ESSENTIAL)
            told = awaited

    def warn_at_end(self) -> None:
        """Tells the owner if the final model was trained without some members."""
        missing = self._read.attendance().left_behind
        if missing:
            names = self._read.names_of(missing)
            lack = f"the run has ended without {names}, so its model may not know their data"
            logger.warning("%s", "; ".join(filter(None, (lack, self._advice()))))

    def _forget_after_rollback(self) -> None:
        """Drops the held model if the owner has discarded its lineage."""
        epoch = self._read.progress().epoch
        if epoch != self._epoch:
            self._epoch = epoch
            self._held = None
            self._digests = ()

    def _hold_model(self) -> None:
        """Holds the current model, if all members have contributed since the last one.

        When an absence is noticed, the model may already have forgotten much of that member's data.
        """
        if not self._read.have_all_merged_since(self._digests):
            return
        candidate = self._retention.candidate()
        if candidate:
            self._held = candidate
            self._digests = candidate.kept.digests

    def _advice(self) -> str:
        kept = self._retention.with_all_members
        departed = [each for each in self._read.attendance().left_behind if each.size]
        if not (kept and departed):
            return ""
        return (
            "the last model in which all members had a part is kept: "
            f"`{self._export_command} --kept {kept.version}` writes it"
        )

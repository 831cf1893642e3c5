"""Chooses the model from which a successor goes on."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.optim.averaging import Position
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.signed.orders import OrderLog, targets_of
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import kept_folder
from p2pdiloco_daemon.storage.kept_states import KeptState, KeptStates
from p2pdiloco_daemon.storage.scratch import Scratch
from p2pdiloco_daemon.system.terminal import warn
from p2pdiloco_daemon.upgrade.old_log import OldLog, Standing


@dataclass(frozen=True, slots=True)
class Origin:
    """A model in an old directory: its newest, or else a `kept` one."""

    log: OldLog
    standing: Standing
    kept: KeptState | None = None
    is_sent: bool = False
    """Whether the directory is a member's copy, which can be made again if it is damaged."""

    def anchor(self, fragment: Fragment) -> tuple[Position | None, Vector]:
        """Returns a fragment's weights, with their position unless they are the initial ones."""
        if self.kept:
            version = self.kept.targets[fragment.index].version
            position = Position(version, self.kept.digests[fragment.index])
            return position, self.log.kept(self.kept, fragment)
        if self.log.has_model:
            return self.log.newest(fragment)
        return None, self.log.initial(fragment)

    def standing_at(self, positions: Sequence[Position]) -> Standing:
        """Returns the standing of the model that was read, which damaged files may have cut short.

        Raises UserError if that has happened to a member's copy.
        """
        num_merges = sum(position.version for position in positions)
        if num_merges == self.standing.num_merges:
            return self.standing
        if self.is_sent:
            raise UserError(f"--continue-from: {self.log.directory} is damaged; copy it again")
        tokens = self.standing.tokens  # Gossip counts them apart from its states.
        if not self.log.signed.spec.sync.gossips:
            tokens = min(each.records[-1].tokens_total if each.records else 0 for each in positions)
        return Standing(self.standing.epoch, tokens, num_merges)


def owners_origin(own: OldLog, node: OldLog | None, orders: OrderLog) -> Origin:
    """Returns the newest model of the bootstrap peer and of the owner's own node.

    If the owner has ordered a rollback that neither has carried out, it is that order's target.
    """
    logs = (own, node) if node else (own,)
    newest = max((Origin(log, log.standing()) for log in logs), key=lambda each: each.standing)
    if newest.standing.epoch < orders.epoch:
        targets = targets_of(orders.rollback)
        for kept in KeptStates(kept_folder(own.directory), Scratch(None)).listed():
            if kept.targets == targets:
                num_merges = sum(target.version for target in targets)
                return Origin(own, Standing(orders.epoch, kept.tokens, num_merges), kept)
        warn("your last rollback is not carried out, because its state is not kept here any more")
    return newest


def members_origin(folder: Path, signed: SignedSpec) -> Origin:
    """Returns the model that a member has sent. Raises UserError unless it is of this run."""
    log = OldLog.open(folder)
    if log is None:
        raise UserError(
            f"--continue-from: {folder} holds no run of an earlier release; give the folder "
            "`before` that the member's `join` has named"
        )
    if log.signed.run_id != signed.membership_id:
        raise UserError(f"--continue-from: {folder} holds another run, {log.signed.spec.name}")
    if not log.has_model:
        raise UserError(f"--continue-from: {folder} lacks a part of the model; copy all of it")
    return Origin(log, log.standing(), is_sent=True)

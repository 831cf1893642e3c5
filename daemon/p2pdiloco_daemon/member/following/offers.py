"""Chooses among the runs that the owner's rendezvous offers. All calls block.

The *rendezvous* is the service on the owner's machine that gives a member its invites to new runs.
A run that cannot go on here is *set aside*, so that `join --follow` waits for another. The note
that says so lasts only as long as the command, so typing it again tries the run again.
"""

import logging
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from rich.filesize import decimal

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_bootstrap.membership.rendezvous import Answer
from p2pdiloco_daemon.limits.obstacles import failed_start
from p2pdiloco_daemon.limits.record import ControlState, SetAside, why_ended
from p2pdiloco_daemon.storage.directories import node_directory
from p2pdiloco_daemon.storage.followed_runs import FollowedRuns
from p2pdiloco_daemon.storage.layout import JOIN_FILE, SPEC_FILE, is_in_use
from p2pdiloco_daemon.storage.local_runs import ID_DIGITS, LocalPeer
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.system.private_text import redacted
from p2pdiloco_daemon.training.run_result import has_result

SET_ASIDE_S = 600.0
"""The pause before a run is tried again that lacked something, since each try imports torch."""
NOTES_MAX = 8
REASON_CHARS_MAX = 600
"""The notes pass through the pipe of a handover, whose buffer they must fit."""


logger = logging.getLogger(__name__)


class OfferedRun(NamedTuple):
    """A run to which the owner invites this member, and the directory that it has or would get."""

    membership_id: str
    invite: str
    is_open: bool
    directory: Path


class TrafficError(P2PDilocoError):
    """A run's downloads would exceed what is left of the node's traffic limit."""


def offered_runs(answer: Answer, node_dir: NodeDirectory) -> list[OfferedRun]:
    """Returns the offers whose invites this installation can read."""
    runs = []
    for offer in answer.offers:
        try:
            invite = read_invite(offer.invite)
        except UserError as error:
            logger.warning("the owner's next run cannot be joined: %s", error)
            continue
        membership_id = invite.membership_id
        if membership_id.isalnum():  # It becomes part of a path.
            directory = _directory_for(membership_id, node_dir)
            runs.append(OfferedRun(membership_id, offer.invite, offer.is_open, directory))
    return runs


def next_run(answer: Answer | None, own: NodeDirectory, state: ControlState) -> OfferedRun | None:
    """Returns the run that a waiting machine enters: one with work, or else one for its result.

    The owner may have no result to give, so it is asked for only once each time that the run is
    served. `state` keeps track of that.
    """
    runs = offered_runs(answer, own) if answer else []
    asked = tuple(run.membership_id for run in runs if run.membership_id in state.asked_for_result)
    state.asked_for_result = asked
    if run := wanted_run(runs, own, state.set_aside):
        return run
    run = _run_without_result([each for each in runs if each.membership_id not in asked], own)
    if run:
        state.asked_for_result += (run.membership_id,)
    return run


def wanted_run(
    runs: list[OfferedRun], own: NodeDirectory, set_aside: Mapping[str, SetAside]
) -> OfferedRun | None:
    """Returns the first run in which this machine has something to do, and can do it."""
    for run in runs:
        aside = set_aside.get(run.membership_id)
        if aside and (aside.retry_at is None or time.time() < aside.retry_at):
            continue
        has_joined = (run.directory / JOIN_FILE).exists()
        has_work = not why_ended(run.directory) if has_joined else run.is_open
        if has_work and _is_free(run, own):
            return run
    return None


def set_aside(state: ControlState, membership_id: str, note: SetAside) -> None:
    others = [each for each in state.set_aside.items() if each[0] != membership_id]
    state.set_aside = dict([*others, (membership_id, note)][-NOTES_MAX:])


def pass_over(state: ControlState, membership_id: str, directory: Path, error: Exception) -> None:
    """Sets the run aside because of an error, and tells the user. This blocks.

    It is tried again after a while, unless only the user can mend the cause.
    """
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    is_temporary = not isinstance(error, UserError) or failed_start(error, directory, None, 0.0)
    name = LocalPeer.read(directory).name
    what = f"the run {name}" if name else "the owner's new run"
    logger.warning("this machine passes over %s: %s", what, error)
    why = " ".join(redacted(str(error)).split()).encode(errors="backslashreplace").decode()
    reason = f"This machine has passed over {what}: {why[:REASON_CHARS_MAX].rstrip('.')}."
    retry_at = time.time() + SET_ASIDE_S if is_temporary else None
    set_aside(state, membership_id, SetAside(reason, retry_at))


def pass_over_if_too_large(state: ControlState, membership_id: str, directory: Path) -> None:
    """Sets the run aside if it exceeds the limit on memory, where other nodes would pause."""
    record = state.record
    needed_bytes = record.standing.needed_bytes
    limit_bytes = record.limits.memory_bytes
    if limit_bytes and needed_bytes > limit_bytes:
        state.record = replace(record, standing=replace(record.standing, needed_bytes=0))
        state.is_record_saved = False
        why = (
            f"it needs {decimal(needed_bytes)} of memory, and the limit is {decimal(limit_bytes)}; "
            "`p2pdiloco limit --memory SIZE` raises it"
        )
        pass_over(state, membership_id, directory, UserError(why))


def _run_without_result(runs: list[OfferedRun], own: NodeDirectory) -> OfferedRun | None:
    """Returns the first run that this machine has finished without getting the owner's result."""
    for run in runs:
        if why_ended(run.directory) != "finished" or not _is_free(run, own):
            continue
        is_removed = not (run.directory / SPEC_FILE).exists()
        if not is_removed and not has_result(run.directory):
            return run
    return None


def _is_free(run: OfferedRun, own: NodeDirectory) -> bool:
    """Returns False for another run that the user has joined by hand, while its node runs."""
    return run.membership_id == own.membership_id or not is_in_use(run.directory)


def _directory_for(membership_id: str, node_dir: NodeDirectory) -> Path:
    """Returns a run's default directory, or one beside the `--dir` of the first run."""
    own = node_dir.directory.absolute()
    if membership_id == node_dir.membership_id:
        return own
    default = node_directory(membership_id)
    if default.parent.resolve() == own.parent.resolve():
        return default
    first = Path(next(iter(FollowedRuns.read(own).earlier), own))
    return own.with_name(f"{first.name}-{membership_id[:ID_DIGITS]}")

"""Does the part of `train --until` that comes before the training.

It finds the deadline, says how much of the run fits, and refuses a time that cannot be met. The
bootstrap peer then keeps the deadline; see `deadline_keeper.py`.

A repeated command keeps the deadline, so `--until 8h` does not start anew. A time of day always
means its next occurrence, unless the run has ended and the command is repeated for its result.
"""

import math
import sys
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Self

from p2pdiloco.display import rough_duration
from p2pdiloco.errors import UserError
from p2pdiloco.limits.times import Deadline, Hours, instant_text, is_time_of_day
from p2pdiloco.planning.duration import Work, forecast_duration
from p2pdiloco.protocol.deadline import amount_of_run, is_overruled, least_total_s, share_that_fits
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.member.saved_progress import SavedProgress
from p2pdiloco_daemon.owner.bootstrap_peer.files.deadline_file import (
    DeadlineFile,
    TimeLimit,
    is_deadline_damaged,
    keep_deadline,
    move_end,
    read_deadline_file,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.owner.preflight.forecast import read_work_forecast
from p2pdiloco_daemon.owner.preflight.report import Report
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.storage.exports import EXPORTED_FILE
from p2pdiloco_daemon.storage.local_runs import run_of
from p2pdiloco_daemon.system.terminal import say, warn
from p2pdiloco_daemon.workflows.export.freshness import saved_progress

if TYPE_CHECKING:
    from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions

LOADED_PARAMETERS_PER_S_MAX = 10**8
"""The fastest loading that a forecast assumes, about 200 MB/s. The check's measurement may be too
good, since it may have loaded the model from the page cache, or not at all.
"""


@dataclass(frozen=True, slots=True)
class Until:
    """The deadline, if any, of the run whose bootstrap peer uses `directory`."""

    directory: Path
    deadline: Deadline | None
    num_exports: int
    """How many times the model is written at the end, for which the deadline must leave time."""
    replaces_earlier: bool = False
    """Whether the owner has moved an earlier deadline, or has taken it back."""

    @classmethod
    def wanted(
        cls, directory: Path, given: Deadline | None, forget: Collection[str], num_exports: int
    ) -> Self:
        """Returns the deadline of the last start, unless another is given or it is forgotten."""
        if is_deadline_damaged(directory):
            warn("the last deadline is lost; the end that it has set stays until you `amend` it")
        stored = read_deadline_file(directory)
        kept = stored.deadline
        is_forgotten = "until" in forget or "all" in forget
        is_spent = kept is not None and _is_spent(directory, stored)
        if kept and not (is_forgotten or is_spent) and _repeats(given, kept, directory):
            verb = "is" if time.time() < kept.due_at else "was"
            say(
                f"as at the last start: the deadline {verb} {_text_of(kept.due_at)} (to train for "
                "longer, give another --until, or --forget until)",
                file=sys.stderr,
            )
            return cls(directory, kept, num_exports)
        if given and read_signed_spec(directory):  # A new run has it in the check's summary.
            say(f"the deadline is now {_text_of(given.due_at)}", file=sys.stderr)
        elif kept:
            say("the run has no deadline now", file=sys.stderr)
        replaces_earlier = kept is not None and (given is not None or is_forgotten)
        return cls(directory, given, num_exports, replaces_earlier)

    def time_row(self, report: Report, trains_here: bool) -> str:
        """Returns the summary's row on the deadline, and on how much of the run fits."""
        assert self.deadline
        due = f"the model is saved by {_text_of(self.deadline.due_at)}"
        forecast = read_work_forecast(self.directory)
        size = report.model.num_trained_parameters + report.model.num_frozen_parameters
        alone = self._from_now(forecast.alone, size)
        together = self._from_now(forecast.together, size)
        if time.time() + least_total_s(together) > self.deadline.due_at:
            return f"too little until {_text_of(self.deadline.due_at)}"
        if report.end.own_epochs or not (trains_here and report.end.tokens and alone.steps_s):
            return f"{due}; how much of the run fits shows once the members train"
        fits = [f"{self._what_fits(alone, report)} alone"]
        num_members = together.num_members
        if num_members > 1:
            fits.append(f"{self._what_fits(together, report)} with {num_members} such members")
        return f"{due}, which leaves time for {', or '.join(fits)}"

    def settle(self, peer: BootstrapPeerOptions) -> TimeLimit | None:
        """Checks and stores the deadline, and returns it for the peer. Raises UserError.

        The bootstrap peer keeps a deadline by moving the run's end forward. If that deadline is
        replaced or taken back, the move is undone here.
        """
        is_new = self.deadline != read_deadline_file(self.directory).deadline
        progress = _progress(self.directory)
        has_begun = progress.tokens > 0
        work = self._from_now(
            read_work_forecast(self.directory).together, _size_of(peer.signed.spec)
        )
        if self.deadline:
            _require_amendments(peer)
            if is_new or not has_begun:
                self._require_time(work)
            _warn_unless_decaying(peer.signed.spec)
        if self.replaces_earlier or (is_new and not has_begun):
            move_end(peer.owner_files, peer.owner, None)
        if is_new:
            keep_deadline(self.directory, self.deadline)
        is_met = not is_new and progress.is_at_end and (self.directory / EXPORTED_FILE).exists()
        return TimeLimit(self.deadline, work, is_met) if self.deadline else None

    def warn_of_hours(self, hours: Hours | None) -> None:
        """Warns if this machine's node will be paused when the model is due."""
        if self.deadline and hours and not hours.include(self.deadline.due_at - 1, None):
            warn(
                f"--hours {hours} pauses this machine before {_text_of(self.deadline.due_at)}, so "
                "it cannot evaluate the model, and the learning rate decays only if others train; "
                "choose an --until within those hours"
            )

    def _from_now(self, work: Work, num_parameters: int) -> Work:
        """Returns the check's forecast of the work, adjusted for a start at this moment."""
        load_s = max(work.load_s, num_parameters / LOADED_PARAMETERS_PER_S_MAX)
        return replace(work, elapsed_s=0.0, load_s=load_s, num_exports=self.num_exports)

    def _what_fits(self, work: Work, report: Report) -> str:
        assert self.deadline and report.end.tokens
        share = share_that_fits(work, self.deadline.due_at - time.time())
        if share == 1:
            return f"the whole run (about {rough_duration(forecast_duration(work).total_s)})"
        tokens = report.end.tokens
        return f"about {amount_of_run(share * tokens, tokens, report.end.epoch_tokens)}"

    def _require_time(self, work: Work) -> None:
        """Raises UserError, with the earliest deadline that can be met, if this one cannot."""
        assert self.deadline
        needed_s = least_total_s(work)
        now = time.time()
        if now + needed_s <= self.deadline.due_at:
            return
        # The owner has a minute to type the command again, and the check is not repeated.
        minutes = math.ceil(needed_s / 60) + 1
        earliest = instant_text(math.ceil(now / 60 + minutes) * 60, now, None)
        raise UserError(
            f"the model cannot be saved by {_text_of(self.deadline.due_at)}, because loading it, a "
            f"first merge, the evaluation and the export take about {rough_duration(needed_s)}; "
            f"the earliest is {earliest}, or --until {minutes}min"
        )


def _repeats(given: Deadline | None, kept: Deadline, directory: Path) -> bool:
    """Returns whether the command means the deadline of the last start."""
    if given is None:
        return True
    if is_time_of_day(given.text) and not _progress(directory).is_at_end:
        return given.due_at == kept.due_at
    return given.text == kept.text


def _is_spent(directory: Path, stored: DeadlineFile) -> bool:
    """Returns whether the stored deadline has passed and no longer applies.

    That is so if nothing was trained, or if the owner has amended or rolled back the run since.
    """
    assert stored.deadline
    due_at = stored.deadline.due_at
    signed = read_signed_spec(directory)
    if time.time() < due_at or signed is None:
        return False
    orders = OwnerFiles(directory, signed).orders().orders
    return is_overruled(orders, stored.moves, due_at) or not _progress(directory).tokens


def _size_of(spec: RunSpec) -> int:
    assert spec.genesis
    num_frozen = spec.footprint.num_frozen_parameters if spec.footprint else 0
    return spec.genesis.num_parameters + num_frozen


def _require_amendments(peer: BootstrapPeerOptions) -> None:
    """Raises UserError unless the bootstrap peer can measure the run and move its end."""
    if peer.flags.no_follow:
        raise UserError(
            "--until needs the members' speeds, which --no-follow hides; leave one out, or take it "
            "back with --forget"
        )


def _warn_unless_decaying(spec: RunSpec) -> None:
    if spec.inner.schedule != "linear":
        warn(
            f'this run has inner.schedule = "{spec.inner.schedule}", so its learning rate does not '
            'decay towards the deadline; "linear" would, in a new run'
        )


def _progress(directory: Path) -> SavedProgress:
    run = run_of(directory)
    with suppress(UserError):  # The peer reports the damage in its directory when it starts.
        return saved_progress(run.peers[0], run)
    return SavedProgress(peer=run.peers[0])


def _text_of(instant: float) -> str:
    return instant_text(instant, time.time(), None)

"""Decides what happens when a reward keeps failing: to its calls, to a node, and to the run.

A `CircuitBreaker` limits the time that one process spends on failing calls.

`Tries` counts a node's failed *tries*. A try has failed once a step's worth of trajectories in a
row have had no reward. The node then pauses, twice as long each time, and the others go on without
it. Until its next reward, the node has an *outage*.

`OutageWatch` runs on the owner's peer. Once all members have an outage, it waits for a time, the
run's *patience*. It gives the run up only if each member then fails one more try.
"""

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from typing import Annotated, NamedTuple

from pydantic import Field

from p2pdiloco.display import printable
from p2pdiloco.protocol.backoff import backoff_s
from p2pdiloco.protocol.ids import Count, PeerId

TRY_GROUPS_MIN = 4
"""A try has at least this many groups, so that a few bad rows cannot fail one of a small step."""
FAILED_DRAWS_MAX = 4
"""A dispatcher steps aside after more than this many draws, or sets of a step's tasks, without a
reward. That needs its own count, since its worker may get too few of their turns to fail a try."""
PAUSE_S = 3.0
PAUSE_MAX_S = 1800.0
"""A node's first and longest pause. A night with a broken reward then has about two dozen tries."""
TRIES_MIN = 3
"""A run is not given up before each member has failed this many tries in a row."""
PATIENCE_MIN_S = 300.0
PATIENCE_MAX_S = 1200.0
"""An outage may last as long as the reward has worked, within these bounds. They allow for the
restart of a judge's server. A run that has never had a reward has no patience."""
REASON_CHARS_MAX = 800
"""The longest reason. It fits a file's name, a function's name and an exception."""

TIMEOUTS_MAX = 3
"""All calls are refused once failed calls have taken the time of this many timeouts. One task alone
cannot reach that, because of `TASK_TIMEOUTS_MAX`."""
TASK_TIMEOUTS_MAX = 2
"""The same limit for the calls of one task. The first timeout may be due to a single answer."""
PAUSE_TIMEOUTS = 2
"""A breaker's pause, in timeouts. Code that keeps hanging then takes a third of the time."""
TASKS_MAX = 256
"""The most tasks whose failures are remembered. A step or an evaluation rarely has more."""


@dataclass(frozen=True, slots=True)
class Outage:
    """A node's failed tries since its last reward, and the reason of the last failure."""

    num_tries: Count
    reason: Annotated[str, Field(max_length=REASON_CHARS_MAX, pattern=r"^\P{Cc}*$")]


class Tries:
    """Counts a node's trajectories without a reward, and says when the node is to pause."""

    def __init__(self, num_groups: int, group_size: int) -> None:
        self.outage: Outage | None = None
        self._try_size = max(num_groups, TRY_GROUPS_MIN) * group_size
        self._num_failed = 0
        self._num_failed_draws = 0
        self._pause_ends_at = float("-inf")

    def is_pausing(self, now: float) -> bool:
        return now < self._pause_ends_at

    def rewarded(self) -> None:
        self.outage = None
        self._num_failed = 0
        self._num_failed_draws = 0

    def draw_failed(self) -> float | None:
        """Counts a dispatched draw without a reward. Returns how long to leave that to others."""
        self._num_failed_draws += 1
        excess = self._num_failed_draws - FAILED_DRAWS_MAX
        return backoff_s(PAUSE_S, excess, PAUSE_MAX_S) if excess > 0 else None

    def failed(self, reason: str, num_trajectories: int, now: float) -> float | None:
        """Counts failed trajectories. Returns the length of the pause, if one begins now."""
        if self.is_pausing(now):  # They were under way when the pause began.
            return None
        self._num_failed += num_trajectories
        if self._num_failed < self._try_size:
            return None
        self._num_failed = 0
        self._num_failed_draws = 0
        num_tries = self.outage.num_tries + 1 if self.outage else 1
        self.outage = Outage(num_tries, printable(reason[:REASON_CHARS_MAX]))
        pause_s = backoff_s(PAUSE_S, num_tries, PAUSE_MAX_S)
        self._pause_ends_at = now + pause_s
        return pause_s


class Report(NamedTuple):
    """A present member's invite, and the outage that it claims to have."""

    invite: str | None
    outage: Outage | None


class Verdict(NamedTuple):
    """The error with which a run is to be given up."""

    reason: str
    needs_confirmation: bool
    """Whether it holds only if the reward fails on the owner's machine too."""


class OutageWatch:
    """Decides, at the owner's peer, whether a run's reward has failed for good.

    Reports are only claims, so those of a single invite end nothing unless the reward fails on
    the owner's machine too.
    """

    def __init__(self, owners_invite: str, tokens_merged: int, now: float) -> None:
        self._owners_invite = owners_invite
        self._tokens_merged = tokens_merged
        self._began_at = now
        self._worked_s = 0.0
        """The time until the last merge."""
        self._sound_at = now
        """When there was last a merge, or a member without an outage, or no member."""
        self._num_tries: dict[PeerId, int] = {}
        """Each member's failed tries when the patience ran out, or when it joined after that."""

    def verdict(
        self, reports: Mapping[PeerId, Report], tokens_merged: int, now: float
    ) -> Verdict | None:
        """Takes the reports of all present members. Returns None while the run is to go on."""
        has_merged = tokens_merged != self._tokens_merged
        if has_merged:
            self._tokens_merged = tokens_merged
            self._worked_s = now - self._began_at
        outages = {peer: report.outage for peer, report in reports.items() if report.outage}
        if has_merged or not reports or len(outages) < len(reports):
            self._sound_at = now
            self._num_tries = {}
            return None
        if now < self._sound_at + self._patience_s:
            return None
        before = {peer: self._num_tries.get(peer, each.num_tries) for peer, each in outages.items()}
        self._num_tries = before
        if any(each.num_tries < max(TRIES_MIN, before[peer] + 1) for peer, each in outages.items()):
            return None
        by_invite = {reports[peer].invite: outages[peer] for peer in sorted(outages)}
        if self._owners_invite in by_invite:
            return Verdict(by_invite[self._owners_invite].reason, needs_confirmation=False)
        needs_confirmation = len(by_invite) == 1
        if needs_confirmation:
            # The next verdict is put off, so that a liar cannot keep the owner's machine testing.
            self._sound_at = now + PATIENCE_MAX_S
            self._num_tries = {}
        return Verdict(outages[min(outages)].reason, needs_confirmation)

    @property
    def _patience_s(self) -> float:
        if not self._tokens_merged:
            return 0.0
        return min(max(PATIENCE_MIN_S, self._worked_s), PATIENCE_MAX_S)


class CircuitBreaker:
    """Limits the time spent on an owner's code that fails, in calls of up to `timeout_s`.

    The code takes one call at a time, so every trajectory or group would otherwise wait out a
    timeout of its own. The breaker adds up the time of the calls that have failed since one was
    completed, in all and for each task. Beyond a limit, calls fail at once. After a pause they are
    let through until one fails again.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._lost = 0.0
        """The time lost since the last reward, in timeouts."""
        self._lost_by_task: dict[Hashable, float] = {}
        self._pause_ends_at = float("-inf")
        self._reason = ""

    def refusal(self, task: Hashable, now: float) -> str | None:
        """Returns the last failure's reason if this task's call is not to be made, or else None."""
        lost_by_task = self._lost_by_task.get(task, 0.0)
        is_open = self._lost >= TIMEOUTS_MAX or lost_by_task >= TASK_TIMEOUTS_MAX
        return self._reason if is_open and now < self._pause_ends_at else None

    def failed(self, task: Hashable, reason: str, began_at: float, now: float) -> None:
        """Records a failed call. It counts as one timeout at most, even with a restart."""
        lost = min(1.0, (now - began_at) / self._timeout_s)
        self._lost += lost
        self._lost_by_task[task] = self._lost_by_task.pop(task, 0.0) + lost
        if len(self._lost_by_task) > TASKS_MAX:
            del self._lost_by_task[next(iter(self._lost_by_task))]
        self._pause_ends_at = now + PAUSE_TIMEOUTS * self._timeout_s
        self._reason = reason

    def rewarded(self, task: Hashable) -> None:
        self._lost = 0.0
        self._lost_by_task.pop(task, None)

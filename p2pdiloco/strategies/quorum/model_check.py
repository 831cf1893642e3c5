"""Adopts another member's unwitnessed work on trial, and keeps it if the held-out loss allows.

Such work arises when somebody has trained alone, for example overnight. Its maker is identified by
the invite that has signed it.

A trial passes through these stages, and then returns to IDLE:

    PREPARING   keeps the current model as the fallback, and evaluates it
    FOLLOWING   fetches the unwitnessed work
    EVALUATING  evaluates the model with that work
    RETURNING   reverts to the fallback, only if the work has failed

The learner keeps training between the two evaluations. But a fragment on trial takes no part in
rounds, because our signature in a round would vouch for the unchecked work.

`offers.judge` decides which work is worth a trial. Work that cannot be evaluated is kept, and
remembered so that an export can say so.

A *rival* is a member that has trained alone while we did too, and that refuses our work. Its
lineage is tried in the same way, but is kept only if its loss is lower than ours; see `Rivals`.
"""

import enum
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from p2pdiloco.planning.evaluation import check_period_s
from p2pdiloco.protocol import events, rollback
from p2pdiloco.protocol.actions import EvaluateModel
from p2pdiloco.protocol.ending import ending_owner, seal_in_force
from p2pdiloco.protocol.ids import PeerId, sentence
from p2pdiloco.protocol.learning.learner import is_loading
from p2pdiloco.protocol.names import name_and_id
from p2pdiloco.protocol.state_fetcher import better_heads
from p2pdiloco.protocol.wire import Head, Heartbeat, head_of
from p2pdiloco.strategies.quorum import unwitnessed_work
from p2pdiloco.strategies.quorum.lineage_change import SharedFallback
from p2pdiloco.strategies.quorum.state import REFUSED_S, QuorumRegister, QuorumState
from p2pdiloco.strategies.quorum.unwitnessed_work import Rivals, UnwitnessedWork

RISE_MAX = 0.1
"""Unwitnessed work may raise the held-out loss by this share, in all trials together."""
RISE_MAX_OWN_DATA = 1.0
"""Replaces `RISE_MAX` if each member has its own data.

A night of training on one member's data then makes the model worse on the others' data.
"""
LOSS_FLOOR = 0.2
"""A rise is taken relative to at least this loss, because smaller losses are relatively noisy."""
FOLLOW_S = (60.0, 1800.0)
"""Fetching unwitnessed work may take as long as making it did, but within these bounds."""
TOO_SLOW = "it could not be fetched in time"
REEVALUATE_S = 5.0
"""The pause before a failed evaluation is tried again."""
EVALUATION_TRIES = 12
"""After this many failed evaluations, a node takes the work unchecked and logs that."""
LEARNER_S = 600.0
"""At the end of the run, a node also takes the work unchecked after this long without a learner.

Before the end of the run, the trial waits until there is a learner. It also keeps waiting once the
bootstrap peer has sealed a final model, because that model needs no check and any other is suspect.
"""


def relative_rise(before: float, after: float) -> float:
    """Returns the rise of a held-out loss, as the share that `RISE_MAX` limits."""
    return (after - before) / max(before, LOSS_FLOOR)


class Stage(enum.Enum):
    """The stage of a trial; see the module's docstring."""

    IDLE = enum.auto()
    PREPARING = enum.auto()
    FOLLOWING = enum.auto()
    EVALUATING = enum.auto()
    RETURNING = enum.auto()


@dataclass
class _Progress:
    """How far one trial has come. Each trial starts with a new instance."""

    epoch: int = 0
    """The number of the owner's newest rollback at the start. A later one ends the trial."""
    num_merges: int = 0
    """The merges of the model at the start of the trial."""
    first_heads: tuple[str, ...] = ()
    """The digests of the heads at the start of the trial, and of those in the fallback.

    They are never put on trial, or the trial could not end.
    """
    makers: list[PeerId] = field(default_factory=list)
    """The invites on trial."""
    holders: set[PeerId] = field(default_factory=set)
    """The peers that have offered work which is on trial."""
    donors: dict[int, PeerId] = field(default_factory=dict)
    """For each fragment, the peer to ask once the work may be fetched."""
    fetched: set[int] = field(default_factory=set)
    """The fragments for which the trial does not have to wait any longer."""
    work_since: float = 0.0
    """The earliest time at which the work on trial can have begun."""
    following_since: float = 0.0
    evaluate_at: float | None = None
    """When the next evaluation is due."""
    num_failures: int = 0
    before: events.ModelEvaluated | None = None
    """The evaluation of the model without the work."""
    reason: str = ""
    """Why the work is given up."""


class ModelCheck:
    """Checks unwitnessed merges by the held-out loss, and reverts them if it rises.

    The callback `revert` undoes a fragment's merges from a version on, and `ask` asks a donor for
    its records.
    """

    def __init__(
        self,
        node: QuorumState,
        fallback: SharedFallback,
        revert: Callable[[QuorumRegister, int, str], None],
        ask: Callable[[QuorumRegister, PeerId], None],
    ) -> None:
        self.node = node
        self.stage = Stage.IDLE
        self.rivals = Rivals(node)
        self._trial = node.trial
        """The part of the trial that other components read; `_progress` is the private part."""
        self._fallback = fallback
        self._revert = revert
        self._ask = ask
        self._progress = _Progress()
        self._is_evaluating = False
        self._fetches_early = True
        """Whether fetching overlaps the first evaluation. If that fails, the trial starts again."""
        self._last_evaluation = events.ModelEvaluated(None)
        self._asked_at = 0.0
        self._evaluation_s = 0.0
        self._refused_at = (0, 0)
        """The value of `_witnessed` at the last refusal."""
        self._rise = 0.0
        """The relative rise in loss that the trials so far have accepted, less any falls."""

    @property
    def is_busy(self) -> bool:
        return self.stage is not Stage.IDLE

    # ---------------------------------------------------------------- what is on trial

    def announce_refusal(self, work: UnwitnessedWork) -> None:
        """Tells the peers that work was refused without a trial, and the user if it has a flaw."""
        self._trial.refuses_until = self.node.now + REFUSED_S
        if work.flaw:
            self._show_refusal(self._name_work([work.invite]), work.flaw)

    def defers(self, register: QuorumRegister, head: Head) -> bool:
        """Returns whether to ignore an announced head, as the trial cannot fetch its work yet."""
        owner = ending_owner(self.node)
        if owner and owner.heartbeat and owner.heartbeat.heads[register.index] == head:
            return False
        if self.node.end.sealed_by:  # A sealed model needs no check.
            return False
        is_waiting = register.index in self._progress.donors and self.stage is not Stage.FOLLOWING
        # The first two fields of a weight are the epoch and the witnessed tokens. A head that is
        # ahead in those is not ignored.
        return is_waiting and head.weight[:2] <= head_of(register.chain).weight[:2]

    def take(
        self, register: QuorumRegister, work: UnwitnessedWork, page: events.RecordsFetched
    ) -> bool:
        """Adds the work to the trial, starting one if necessary.

        Returns whether to fetch it now.
        """
        if self.node.rolling_back:
            return False  # A half-reverted model is no fallback, and has no loss to compare with.
        if self.stage is Stage.IDLE and self._is_evaluating:
            return False  # An earlier trial's evaluation would be mistaken for this one's.
        if self.stage is Stage.IDLE:
            self._begin()
        if self.stage is Stage.RETURNING or not self._joins(PeerId(work.invite)):
            self._progress.fetched.add(register.index)
            return False
        self._progress.work_since = min(self._progress.work_since, self.node.now - work.duration_s)
        self._progress.holders.add(page.peer)
        self._trial.awaited.add(register.index)
        if self.stage is not Stage.FOLLOWING:
            self._progress.donors[register.index] = page.peer
            return False
        self._trial.heads.setdefault(register.index, head_of(register.chain))
        # Of this fragment's unchecked records, those that we hold stay, and the new ones are added.
        held = register.chain.records if register.chain else ()
        kept = [r for r in self._trial.unchecked.values() if r.fragment != register.index]
        kept += [r for r in held if r.digest in self._trial.unchecked]
        new = unwitnessed_work.to_try(self.node, page.records, work)
        self._trial.unchecked = {
            r.digest: r for r in (*kept, *new) if r.digest not in self._progress.first_heads
        }
        return True

    def _joins(self, invite: PeerId) -> bool:
        """Adds the invite to the trial if it may join, and returns whether it is on trial.

        An invite whose work has failed before is tried alone. Otherwise it could spoil the trials
        of the others for ever.
        """
        if invite not in self._progress.makers:
            has_failed = any(map(self.node.refused_work.count, [invite, *self._progress.makers]))
            if self._progress.makers and (has_failed or self.stage is Stage.EVALUATING):
                return False
            self._progress.makers.append(invite)
        return True

    # ---------------------------------------------------------------- the trial

    def heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        """Begins the trial of the sender's lineage if it is a rival."""
        if self.is_busy or self._is_evaluating:
            return
        if self.rivals.begin_trial(sender, heartbeat):
            self._begin()
            self._progress.makers = [PeerId(self.node.keyring.invite_of(sender))]
            self._trial.awaited = {register.index for register in self.rivals.contested}

    def reached(self, register: QuorumRegister) -> None:
        """Notes that a catch-up has ended."""
        self._progress.fetched.add(register.index)
        self._trial.awaited.discard(register.index)

    def evaluated(self, event: events.ModelEvaluated) -> None:
        """Takes the result of an evaluation, which may decide the trial."""
        node = self.node
        self._is_evaluating = False
        self._last_evaluation = event
        self._evaluation_s = node.now - self._asked_at
        if self.stage in (Stage.IDLE, Stage.RETURNING):
            return
        before = self._progress.before
        # During FOLLOWING, the result is that of the first evaluation, which has overlapped the
        # fetching. It is useless if the evaluated model already contained unchecked work.
        has_moved = any(digest in self._trial.unchecked for digest in event.digests)
        if self.stage is Stage.FOLLOWING and (event.failure or has_moved):
            self._fetches_early = False
            self._begin_revert("the model before the unwitnessed work could not be evaluated")
        elif event.failure:
            self._evaluation_failed(event.failure)
        elif self.stage is not Stage.EVALUATING:
            self._progress.before = event
            self._fetches_early = True
        elif any(event.digests[r.index] != head_of(r.chain).digest for r in self._on_trial):
            # A fragment on trial has moved since the evaluation began, so that is repeated.
            self._progress.evaluate_at = node.now
        elif event.loss is not None and before and before.precision != event.precision:
            self._begin_revert(
                "the model before the unwitnessed work was evaluated in another precision"
            )
        else:
            self._judge(event.loss)

    def poll(self, beats: bool) -> None:
        """Advances the trial, and updates what the status and the heartbeats say about it."""
        if self.is_busy:
            self._advance(beats)
        unwitnessed_work.review_unchecked(self.node)
        if self._trial.refusal and self._witnessed > self._refused_at:
            self._trial.refusal = ""
        is_due = self._progress.evaluate_at is not None
        # The owner's node checks before its learner is up, but nobody should wait for that.
        lacks_learner = is_loading(self.node) and self.node.config.is_owner
        is_blocked = is_due and not self._can_evaluate
        self._trial.is_put_off = is_blocked or (self.is_busy and lacks_learner)

    def _advance(self, beats: bool) -> None:
        if self._is_pointless(beats):
            self._end()
            return
        for register in self._on_trial:
            self._release(register)
        if beats and self.stage in (Stage.PREPARING, Stage.FOLLOWING):
            self._hold_the_rest()
        if self.stage is Stage.PREPARING:
            self._prepare()
        elif self.stage is Stage.FOLLOWING:
            if not self._is_evaluating:
                self._follow()
        elif not (self._on_trial or self._is_evaluating):
            self._end()
        elif self.stage is Stage.RETURNING:
            self._revert_fragments()
        elif not any(register.catch_up for register in self._on_trial):
            self._evaluate_if_due()

    def _is_pointless(self, beats: bool) -> bool:
        """Returns whether to abandon the trial.

        That is so if the owner's node ends with our model, if the owner has ordered a rollback,
        or if the trial was put off and its work is no longer on offer.
        """
        node = self.node
        owner = ending_owner(node)
        if owner and owner.heartbeat and owner.heartbeat.heads == node.heads:
            return True
        if beats and self.stage is Stage.PREPARING and self._trial.is_put_off:
            waiting = (node.registers[p] for p in self._trial.awaited)
            is_on_offer = any(map(self._is_on_offer, waiting))
            return self._progress.epoch != rollback.epoch(node) or not is_on_offer
        return self._progress.epoch != rollback.epoch(node)

    @property
    def _on_trial(self) -> list[QuorumRegister]:
        return [self.node.registers[p] for p in sorted(self._trial.heads)]

    def _begin(self) -> None:
        """Starts a trial: keeps the fallback, and schedules its evaluation unless that is known."""
        node = self.node
        digests = tuple(head.digest for head in node.heads)
        self.stage = Stage.PREPARING
        self._fallback.hold(self)
        first_heads = (*digests, *self._fallback.digests)
        self._progress = _Progress(
            epoch=rollback.epoch(node),
            num_merges=unwitnessed_work.num_merges(node),
            first_heads=first_heads,
            work_since=node.now,
        )
        if self._last_evaluation.digests == digests and self._last_evaluation.loss is not None:
            self._progress.before = self._last_evaluation
        else:
            self._progress.evaluate_at = node.now

    def _hold_the_rest(self) -> None:
        """Keeps fragments whose work is still to be fetched out of the rounds.

        A witnessed merge of such a fragment would outweigh the work on trial.
        """
        for register in self.node.registers:
            if register.index not in self._progress.fetched and better_heads(self.node, register):
                self._trial.awaited.add(register.index)

    def _prepare(self) -> None:
        """Moves on to FOLLOWING once the fallback is kept and its evaluation has been requested."""
        node = self.node
        self._evaluate_if_due()
        if self._fallback.is_pending or (self._is_evaluating and not self._fetches_early):
            return
        if self._fallback.failure:
            self._refuse(f"this node could not back up its model first: {self._fallback.failure}")
            self._end()
        elif self._progress.evaluate_at is None:
            self.stage = Stage.FOLLOWING
            self._progress.following_since = node.now
            self._progress.fetched = set()
            self._progress.num_failures = 0
            for register in self.rivals.contested:
                # Only a fragment that is being reverted accepts a lighter lineage like the rival's.
                self._revert(register, 1, "the work of a member that refuses ours is on trial")
            while self._progress.donors:
                fragment, donor = self._progress.donors.popitem()
                self._ask(node.registers[fragment], donor)

    def _follow(self) -> None:
        """Moves on to EVALUATING once all fragments are fetched, or the time for that is up.

        Evaluating earlier would be unfair, since a mix of old and new fragments has a high loss.
        """
        node = self.node
        waited_s = node.now - self._progress.following_since
        lacking = (r for r in node.registers if r.index not in self._progress.fetched)
        is_fetching = any(
            r.busy or (r.index in self._trial.awaited and self._is_on_offer(r)) for r in lacking
        )
        if is_fetching:
            made_s = self._progress.following_since - self._progress.work_since
            least_s, most_s = FOLLOW_S
            if waited_s < min(max(made_s, least_s), most_s):
                return
            self._refuse(TOO_SLOW)
        elif not (node.has_learner or node.is_ending) and waited_s < self._interval_s:
            return
        self.stage = Stage.EVALUATING
        self._progress.evaluate_at = node.now

    @property
    def _interval_s(self) -> float:
        """How long a node without a learner lets the work grow before it evaluates.

        It is 0 once the makers have stopped training.
        """
        is_growing = not self.node.training_invites().isdisjoint(self._progress.makers)
        return check_period_s(self._evaluation_s) if is_growing else 0.0

    def _is_on_offer(self, register: QuorumRegister) -> bool:
        """Returns whether a member that is worth waiting for announces a better head."""
        node = self.node
        heard = node.membership.recent_heartbeats(node.now)
        heads = (h.heads[register.index] for m, h in heard if self._waits_for(m.peer))
        return any(map(register.gains_from_head, heads))

    def _waits_for(self, peer: PeerId) -> bool:
        """Returns whether the trial waits for the peer's heads.

        A peer whose offer was refused or not served is waited for only if it has the work on trial.
        Otherwise any member could stop all merges during a trial, and make honest work fail it.
        """
        node = self.node
        invite = node.keyring.invite_of(peer)
        has_work = peer in self._progress.holders or invite in self._progress.makers
        return node.is_trusted(peer) and (has_work or node.failed_donors.over(peer, node.now))

    @property
    def _can_evaluate(self) -> bool:
        node = self.node
        if not node.config.has_held_out:
            return True
        if not node.learner_alive:  # Only the owner's node can evaluate without a learner.
            return node.config.is_owner
        return node.is_ending or not node.stall.is_stalled

    def _evaluate_if_due(self) -> None:
        node = self.node
        if self._progress.evaluate_at is None or node.now < self._progress.evaluate_at:
            return
        is_overdue = node.now > self._progress.evaluate_at + LEARNER_S
        if self._can_evaluate:
            self._is_evaluating = True
            self._progress.evaluate_at = None
            self._asked_at = node.now
            node.do(EvaluateModel())
        elif is_overdue and node.is_ending and not seal_in_force(node):
            self._give_up("no learner is running")

    def _evaluation_failed(self, failure: str) -> None:
        self._progress.num_failures += 1
        if self._progress.num_failures < EVALUATION_TRIES:
            self._progress.evaluate_at = self.node.now + REEVALUATE_S
        else:
            self._give_up(failure)

    def _give_up(self, failure: str) -> None:
        """Handles a trial without evaluation: a rival's work is reverted, and any other is kept."""
        self._progress.evaluate_at = None
        if self.rivals.on_trial:
            self._begin_revert(
                f"the other member's work could not be evaluated: {sentence(failure)}"
            )
            return
        self.node.note(f"unwitnessed work is taken without a loss check: {sentence(failure)}")
        if self.stage is Stage.EVALUATING:
            self._keep_unchecked()

    def _keep_unchecked(self) -> None:
        for register in self._on_trial:
            if register.chain and register.chain.head:
                unwitnessed_work.remember_unchecked(
                    self.node, register.chain.head, self._progress.num_merges
                )
        self._end()

    def _judge(self, after: float | None) -> None:
        """Keeps or refuses the work. `after` is the held-out loss of the model that includes it."""
        before = self._progress.before.loss if self._progress.before else None
        if self.rivals.on_trial and (before is None or after is None or not after < before):
            self._begin_revert("the other member's unwitnessed work is no better than ours")
            return
        # Without two losses that can be compared, the work is kept.
        if before is None or after is None or not math.isfinite(before):
            self._trial.refusal = ""
            self._keep_unchecked()
            return
        rise = max(0.0, self._rise + relative_rise(before, after))
        if math.isfinite(after) and self._has_owner_continued_alone:
            rise = self._rise  # This trial's rise is not counted.
        losses = f"the held-out loss went from {before:.3f} to {after:.3f}"
        if rise <= (RISE_MAX if self.node.config.shares_data else RISE_MAX_OWN_DATA):
            self._rise = rise
            self._trial.refusal = ""
            if self.rivals.on_trial:
                self.rivals.concede()
            for invite in self._progress.makers:
                if self.node.refused_work.over(invite, self.node.now):
                    self.node.refused_work.forgive(invite)
            if self.node.has_learner:
                self.node.note(f"{self._work_name} is kept: {losses}")
            self._end()
        else:
            self._refuse(losses)
            self._begin_revert("unwitnessed work has failed its check")

    @property
    def _has_owner_continued_alone(self) -> bool:
        """Whether the work is the owner's, on its own data, and we have no other partner.

        Such a model has forgotten our data. If we refused it, it could never learn that again.
        """
        node = self.node
        if not node.orders.roster.entries:
            return False
        owners = {each.invite for each in node.keyring.credentials.values() if each.is_owners}
        partners = node.training_invites() - {node.keyring.invite_of(node.me)}
        return {*self._progress.makers, *partners} <= owners

    def _begin_revert(self, reason: str) -> None:
        self.stage = Stage.RETURNING
        self._progress.reason = reason
        self._stop_waiting()

    def _refuse(self, reason: str) -> None:
        """Refuses the unwitnessed work of all makers on trial for a while, and tells the user."""
        node = self.node
        pause_s = min(node.refused_work.begin(invite, node.now) for invite in self._progress.makers)
        node.note(f"{self._work_name} is refused for {pause_s:.0f} s: {sentence(reason)}")
        self._show_refusal(self._work_name, sentence(reason))

    def _show_refusal(self, work: str, reason: str) -> None:
        self._trial.refusal = f"{work} is refused: {reason}"
        self._refused_at = self._witnessed

    @property
    def _witnessed(self) -> tuple[int, int]:
        """The epoch and the witnessed tokens of our model, which grow with each witnessed merge."""
        tokens_witnessed = sum(head_of(r.chain).tokens_witnessed for r in self.node.registers)
        return rollback.epoch(self.node), tokens_witnessed

    @property
    def _work_name(self) -> str:
        return self._name_work(self._progress.makers)

    def _name_work(self, invites: Sequence[str]) -> str:
        return f"the unwitnessed work of {' and '.join(map(self._name_maker, invites))}"

    def _name_maker(self, invite: str) -> str:
        """Names the invite's member, or the invite if it has several or none that we know."""
        node = self.node
        members = [
            m for m in node.membership.members.values() if node.keyring.invite_of(m.peer) == invite
        ]
        if len(members) == 1:
            return name_and_id(members[0].peer, members[0].name)
        return f"invite {invite[:8]}"

    def _revert_fragments(self) -> None:
        """Reverts each fragment on trial to the version before its first unchecked merge."""
        for register in self._on_trial:
            if not (register.revert or register.catch_up):
                unchecked = self._trial.unchecked.values()
                first = min(r.version for r in unchecked if r.fragment == register.index)
                self._revert(register, first, self._progress.reason)

    def _release(self, register: QuorumRegister) -> None:
        """Ends a fragment's trial if its unchecked merges are gone, or witnesses built on them."""
        trial = self._trial
        p = register.index
        is_moving = register.catch_up or register.revert
        if not is_moving and head_of(register.chain).digest not in trial.unchecked:
            del trial.heads[p]
            trial.unchecked = {key: r for key, r in trial.unchecked.items() if r.fragment != p}

    def _stop_waiting(self) -> None:
        self._progress.donors.clear()
        self.rivals.end_trial()
        self._trial.awaited.clear()

    def _end(self) -> None:
        self.stage = Stage.IDLE
        self._progress.evaluate_at = None
        self._stop_waiting()
        self._trial.heads = {}
        self._trial.unchecked = {}
        self._fallback.release(self)

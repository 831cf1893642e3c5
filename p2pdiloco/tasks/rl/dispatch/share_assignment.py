"""Assigns a step's groups to learners, and decides when to resend a share.

A *group* is all episodes of one task, and a *share* is the groups that a learner gets in one
message. Each group goes to the learner that would finish it first, so shares follow speed.

Groups with equal rewards have no gradient and take no time, but their tokens count in a
contribution's weight. They are therefore dealt apart from the others, in the same proportions.

A *newcomer*, whose speed is unknown, gets one group to measure it. A member without groups gets an
empty share, because the swarm waits for its steps.

Groups that a member has accepted are reassigned only if it has not trained on them, and has been
gone for `ORPHANED_S` or is far overdue. Groups that it has not accepted are reassigned as soon as
it is gone, or has refused them for `REFUSING_S`. No member can thus stall the step.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import assert_never

from p2pdiloco.protocol.ids import PeerId

RETRY_S = 2.0
"""The delay before a failed share is offered again."""
ORPHANED_S = 15.0
"""An absent member keeps its share for this long: home links have outages of this length."""
REFUSING_S = 60.0
"""A live member that accepts nothing for this long gets no groups in this step."""
PATIENCE = 4.0
"""A share is overdue after this multiple of its expected time, and a further `REFUSING_S`."""
LATE = 1.5
LATE_SLACK_S = 10.0
"""The round waits for a share until `LATE` times its expected time has passed, and this long more,
in which a heartbeat can tell of its end."""
SHORT_SHARE_S = 2.0
"""Shares that take less than this are dealt evenly, since such speeds are mostly noise."""


@dataclass(frozen=True, slots=True)
class Group:
    """What it takes to learn from one group."""

    num_tokens: int
    has_gradient: bool = True


@dataclass(frozen=True, slots=True)
class ShareRecipient:
    """A live member that can contribute, as of its last heartbeat."""

    life: int
    """The incarnation. A change means that the member restarted and lost its share."""
    steps: int
    """Inner steps since the step's version."""
    trains: bool
    """Whether its learner has stepped, so that the swarm waits for it."""
    speed: float = 0.0
    """The tokens that it learns from in a second, or 0 if that is unknown."""
    is_behind: bool = False
    """Whether its learner is still busy with an earlier step."""


@dataclass(frozen=True, slots=True)
class LearnersSeen:
    """The current set of learners."""

    learners: Mapping[PeerId, ShareRecipient]


@dataclass(frozen=True, slots=True)
class ShareTaken:
    """Answers `SendShare`: the member has accepted the groups."""

    peer: PeerId
    groups: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ShareFailed:
    """Answers `SendShare`: the share did not arrive, or was refused."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class SendShare:
    """Sends a member all episodes of these groups. `ShareTaken` or `ShareFailed` answers it."""

    peer: PeerId
    groups: tuple[int, ...]


Event = LearnersSeen | ShareTaken | ShareFailed


@dataclass(slots=True)
class _Member:
    """The state of one member's shares in this step."""

    life: int
    seen_at: float
    offered_at: float
    """When the pending offer began."""
    taken_at: float
    """When it accepted its latest share."""
    refuses: bool = False
    """Whether it gets no further groups, because it is unreachable, accepts none or is overdue."""
    steps: int = 0
    speed: float = 0.0
    pending: set[int] = field(default_factory=set)
    """Groups that are assigned but not yet accepted."""
    shares: list[set[int]] = field(default_factory=list)
    """The groups of each accepted share. They are trained on in order, H steps each."""
    needs_share: bool = True
    """The member still needs a share, even an empty one."""
    sending: bool = False
    retry_at: float = float("-inf")

    @property
    def groups(self) -> set[int]:
        return self.pending.union(*self.shares)

    def release_untrained(self, inner_steps: int) -> set[int]:
        """Removes and returns the accepted groups that were not trained on."""
        num_learnt = self.steps // inner_steps
        lost = set[int]().union(*self.shares[num_learnt:])
        del self.shares[num_learnt:]
        return lost


class ShareAssignment:
    """The state machine that assigns one step's groups.

    Only `handle` changes its state. It has no deadline, but needs `LearnersSeen` every second.
    """

    def __init__(
        self,
        groups: Mapping[int, Group],
        inner_steps: int,
        taken: Mapping[PeerId, Collection[int]],
        unreachable: Collection[PeerId] = (),
    ) -> None:
        """Starts the assignment of the `groups` that have episodes, by their numbers.

        A learner trains on a share for `inner_steps`. `taken` lists the groups that members have
        accepted from a previous dispatcher, including empty shares. Unknown groups in it are
        ignored. The `unreachable` members get no groups at first, since the step may end before
        they count as gone.
        """
        self._groups = groups
        self._inner_steps = inner_steps
        self._unreachable = unreachable
        self._taken_before = {peer: set(of).intersection(groups) for peer, of in taken.items()}
        self._unassigned = set(groups).difference(*self._taken_before.values())
        self._members: dict[PeerId, _Member] = {}
        self._has_assigned = False

    @property
    def num_waiting(self) -> int:
        """Groups that nobody has taken yet."""
        return len(self._unassigned) + sum(len(m.pending) for m in self._members.values())

    @property
    def late_at(self) -> float | None:
        """The time from which every unfinished share is late, once all groups have been taken.

        It is None while no speed is known. A newcomer's share does not count, nor does a round wait
        for it.
        """
        of_known_speed = [each for each in self._members.values() if each.speed and each.groups]
        if self.num_waiting or not of_known_speed:
            return None
        return LATE_SLACK_S + max(
            each.taken_at + LATE * self._expected_s(each) for each in of_known_speed
        )

    def handle(self, event: Event, now: float) -> list[SendShare]:
        match event:
            case LearnersSeen(learners):
                for peer in sorted(learners):
                    self._seen(peer, learners[peer], now)
                self._reclaim(learners, now)
                self._assign(learners, now)
            case ShareTaken(peer, groups):
                member = self._members[peer]
                member.sending = False
                member.needs_share = False
                member.refuses = False
                member.taken_at = now
                member.pending -= set(groups)
                member.shares.append(set(groups))
            case ShareFailed(peer):
                member = self._members[peer]
                member.sending = False
                member.retry_at = now + RETRY_S
            case _:
                assert_never(event)
        return list(self._offers(now))

    def _seen(self, peer: PeerId, learner: ShareRecipient, now: float) -> None:
        member = self._members.get(peer)
        if member is None:
            taken = self._taken_before.get(peer)
            # A member that appears after the first deal needs a share only if the swarm awaits it.
            takes_part = not self._has_assigned or learner.trains
            member = _Member(learner.life, now, now, now, needs_share=taken is None and takes_part)
            member.refuses = member.needs_share and peer in self._unreachable
            member.shares = [] if taken is None else [taken]
            self._members[peer] = member
        elif member.life != learner.life:
            member.pending |= member.release_untrained(self._inner_steps)
            member.life = learner.life
            member.offered_at = now
            member.refuses = False
        member.seen_at = now
        member.steps = learner.steps
        member.speed = member.speed or learner.speed

    def _reclaim(self, learners: Mapping[PeerId, ShareRecipient], now: float) -> None:
        """Reclaims the groups of absent, refusing and overdue members."""
        for peer, member in self._members.items():
            is_gone = peer not in learners
            has_offer = member.needs_share or member.pending
            member.refuses |= bool(has_offer) and now - member.offered_at > REFUSING_S
            is_overdue = self._is_overdue(member, now)
            member.refuses |= is_overdue
            if is_gone or member.refuses:
                self._unassigned |= member.pending
                member.pending = set()
            if is_overdue or (is_gone and now - member.seen_at > ORPHANED_S):
                self._unassigned |= member.release_untrained(self._inner_steps)

    def _is_overdue(self, member: _Member, now: float) -> bool:
        """Returns whether the member is far slower than it was when the step was dealt.

        A member is never overdue if no other could take its groups.
        """
        others = (each for each in self._members.values() if each is not member)
        has_substitute = any(
            each.speed and not each.refuses and each.seen_at == now for each in others
        )
        is_done = member.steps >= self._inner_steps * len(member.shares)
        if is_done or not (member.speed and has_substitute):
            return False
        return now - member.offered_at > REFUSING_S + PATIENCE * self._expected_s(member)

    def _assign(self, learners: Mapping[PeerId, ShareRecipient], now: float) -> None:
        """Deals the unassigned groups: first those with a gradient, and the longest first."""
        able = sorted(peer for peer in learners if not self._members[peer].refuses)
        able = [peer for peer in able if not learners[peer].is_behind] or able
        if not able:
            return
        self._has_assigned = True
        members = [self._members[peer] for peer in able]
        for number in sorted(self._unassigned, key=self._place_in_deal):
            member = self._recipient(members, self._groups[number])
            if not member.pending:
                member.offered_at = now
            member.pending.add(number)
        self._unassigned.clear()

    def _place_in_deal(self, number: int) -> tuple[bool, int, int]:
        group = self._groups[number]
        return not group.has_gradient, -group.num_tokens, number

    def _recipient(self, members: Sequence[_Member], group: Group) -> _Member:
        """Returns who gets a further group. Without any speeds, all count as equally fast."""

        def load(member: _Member) -> tuple[int, int]:
            return self._num_tokens(member, has_gradient=group.has_gradient), len(member.groups)

        of_known_speed = [each for each in members if each.speed]
        if not of_known_speed:
            return min(members, key=load)

        def cost(member: _Member) -> tuple[float, int, int]:
            held, num_groups = load(member)
            return max(SHORT_SHARE_S, (held + group.num_tokens) / member.speed), held, num_groups

        best = min(of_known_speed, key=cost)
        newcomers = (each for each in members if not (each.speed or each.groups))
        # Newcomers get a group only once the best member has one, so that a step never depends on
        # newcomers alone.
        return next(newcomers, best) if best.groups else best

    def _num_tokens(self, member: _Member, *, has_gradient: bool) -> int:
        groups = (self._groups[number] for number in member.groups)
        return sum(group.num_tokens for group in groups if group.has_gradient == has_gradient)

    def _expected_s(self, member: _Member) -> float:
        """Returns the time that a member of known speed should need for all its groups."""
        return self._num_tokens(member, has_gradient=True) / member.speed

    def _offers(self, now: float) -> Iterator[SendShare]:
        for peer, member in sorted(self._members.items()):
            is_due = (member.needs_share or member.pending) and not member.sending
            if is_due and now >= member.retry_at and now - member.seen_at < RETRY_S:
                member.sending = True
                yield SendShare(peer, tuple(sorted(member.pending)))

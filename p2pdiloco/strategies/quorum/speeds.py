"""Believes the members' speeds only as far as they show in merges that other members have timed.

`SpeedCaps` caps the speeds that heartbeats claim, with which the rounds are planned. `Speeds`
limits the tokens in unwitnessed work. Both serve only a robust run.

A member's speed is its tokens in a merge, divided by the time since the merge before. The *maker*
of unwitnessed work is the invite that has signed it, and other members' clocks are used to time it.
The work may count about `SPEED_HEADROOM` times what its maker can have trained since the *base*,
which is the last merge before it that needs no trial. Such merges are called *trusted*.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from statistics import median_high
from typing import Any, Literal, NamedTuple, TypedDict

from p2pdiloco.planning.adaptive import STEP_MIN_S
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import Heard
from p2pdiloco.protocol.signed.credentials import Credential
from p2pdiloco.protocol.signed.lineage import Chain, Record
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.trust.merge_limits import STEPS_RATIO_MAX

FRAGMENTS_READ = 4
"""A member's speed is read from the records of this many fragments."""
RECORDS_READ = 16
"""The number of newest records that are read of each, which spans several terms."""
SPEED_SLACK = 1.1
"""A claim may exceed the merged speed by this factor, since merges count only whole steps."""

SPEED_HEADROOM = 2.0
"""Unwitnessed work counts up to this multiple of the witnessed speed.

A learner that is alone has no rounds to wait for, and may have its machine to itself.
"""
OWN_SHARE = 0.8
"""A member keeps its own work to this share of the limit, as others may compute a lower one."""
CLOCK_SLACK_S = 10.0
"""Members' clocks may differ by this much.

A larger error delays the adoption of unwitnessed work.
"""
UNSEEN_AFTER_S = 600.0
"""For this long, a member without a witnessed speed is assumed to be as fast as the fastest.

After that it may be `STEPS_RATIO_MAX` times as fast, since it could be the first with a GPU. The
same allowance goes to a member whose speed is known, because a liar could get it anyway by never
showing its speed.
"""
FIRST_PERIOD_S = 10.0
"""Until two consecutive merges show a speed, the last merge is assumed to have taken this long."""


class _MergedSpeed(TypedDict):
    """A member's speed as merges show it."""

    steps: float
    tokens: float


class SpeedCaps:
    """Caps the highest claimed speed by that member's work per second in recent merges.

    The plan depends on medians, which one member among several cannot move. It also depends on the
    throughput, which one member can move, because a GPU among laptops should indeed set the pace.
    The fastest member is therefore believed only as far as its speed shows in merges that other
    synchronizers have made. The steps in those merges are screened.

    This needs at least three members. With two, each believes the other, so that a slow member need
    not lead merges to learn the pace.
    """

    def __init__(self, node: CoreState) -> None:
        self.node = node
        self.measured: dict[PeerId, _MergedSpeed] = {}

    def forget(self) -> None:
        """Clears the measured speeds, so that they are read from the newest merges again."""
        self.measured.clear()

    def apply(self, ready: Heard) -> Heard:
        """Returns the heartbeat of each member's fastest key, with the highest speeds capped."""
        node = self.node
        slowest_first = sorted(ready, key=lambda each: _steps_per_s(each[1].step_s))
        heard = {node.keyring.member_of(m.peer): (m, h) for m, h in slowest_first}
        if len(heard) < 2:
            return list(heard.values())

        def cap(
            unit: Literal["steps", "tokens"], own: float, claims: dict[PeerId, float]
        ) -> dict[PeerId, float]:
            """Returns the highest claim after capping, if it needs a cap."""
            top = max(claims, key=claims.__getitem__, default=None)
            second = max([own, *(claim for name, claim in claims.items() if name != top)])
            if top is None:
                return {}
            # Only the nodes of our own invite are listed by their peer id, and we believe those.
            is_of_our_invite = top == heard[top][0].peer
            if is_of_our_invite or not 0 < second < claims[top]:
                return {}
            if top not in self.measured:
                self.measured[top] = self._measure(top)
            believed = max(second, SPEED_SLACK * self.measured[top][unit])
            return {top: min(claims[top], believed)}

        steps = {name: _steps_per_s(h.step_s) for name, (_, h) in heard.items()}
        for name, most in cap("steps", _steps_per_s(node.step_s), steps).items():
            heard[name] = heard[name][0], replace(heard[name][1], step_s=1 / most)
        tokens = {name: h.tokens_per_s for name, (_, h) in heard.items()}
        for name, most in cap("tokens", node.tokens_per_s, tokens).items():
            heard[name] = heard[name][0], replace(heard[name][1], tokens_per_s=most)
        return list(heard.values())

    def _measure(self, member: PeerId) -> _MergedSpeed:
        """Returns the work per second of the member's fastest key, in merges that others have led.

        A merge is timed from its parent, but only if the same synchronizer has made both, so that
        both times come from one clock.
        """
        node = self.node
        pairs = (pair for records in self._newest_records() for pair in pairwise(records))
        steps = tokens = 0
        elapsed_s = 0.0
        for parent, record in pairs:
            is_its_own = member in (record.invite, node.keyring.member_of(record.synchronizer))
            if is_its_own or parent.synchronizer != record.synchronizer:
                continue
            parts = [p for p in record.contributors if node.keyring.member_of(p.peer) == member]
            if parts and record.made_at_ms > parent.made_at_ms:
                steps += max(part.steps for part in parts)
                tokens += max(part.tokens for part in parts)
                elapsed_s += (record.made_at_ms - parent.made_at_ms) / 1000
        if not elapsed_s:
            return _MergedSpeed(steps=0.0, tokens=0.0)
        return _MergedSpeed(steps=steps / elapsed_s, tokens=tokens / elapsed_s)

    def _newest_records(self) -> list[Sequence[Record]]:
        """Returns the newest records of each fragment that is read."""
        registers = self.node.registers[:FRAGMENTS_READ]
        return [each.chain.records[-RECORDS_READ:] for each in registers if each.chain]


class Base(NamedTuple):
    """The counts of the last merge before some unwitnessed work."""

    tokens: int
    tokens_total: int
    tokens_witnessed: int


@dataclass
class Speeds:
    """Limits the tokens in unwitnessed work by the speed that trusted merges show for its maker.

    The speeds are kept beyond those records. A machine that has become faster cannot be told apart
    from a false claim, so an honest member waits until its tokens are within the limit; see
    `token_limits.py`. The owner's node has no limit, since the owner can end the run anyway.
    """

    tokens_per_s: dict[str, float] = field(default_factory=dict)
    """The speed of each invite."""
    made_at_s: dict[tuple[int, str], float] = field(default_factory=dict)
    """For each fragment and invite, the time of the last trusted merge that another invite made."""
    bases: dict[int, Base] = field(default_factory=dict)
    """For each fragment, the counts of its last trusted merge."""

    def save(self) -> dict[str, Any]:
        times_s = [[*key, at] for key, at in self.made_at_s.items()]
        bases = [[fragment, *base] for fragment, base in self.bases.items()]
        return {"tokens_per_s": dict(self.tokens_per_s), "made_at_s": times_s, "bases": bases}

    def resume(self, saved: Mapping[str, Any]) -> None:
        self.tokens_per_s = {key: float(num) for key, num in dict(saved["tokens_per_s"]).items()}
        self.made_at_s = {(int(p), str(key)): float(at) for p, key, at in saved["made_at_s"]}
        self.bases = {int(p): Base(*map(int, counts)) for p, *counts in saved["bases"]}

    def observe(
        self, node: CoreState, trusted: Sequence[Record], lineage: Sequence[Record], maker: str
    ) -> None:
        """Updates the speeds from trusted records, ignoring all times that `maker` has written."""
        if not trusted:
            return
        base = trusted[-1]
        self.bases[base.fragment] = Base(base.tokens, base.tokens_total, base.tokens_witnessed)
        timed = [r for r in trusted if r.invite != maker]
        if not timed:
            return
        self.made_at_s[base.fragment, maker] = timed[-1].made_at_ms / 1000
        self._measure(node, timed, (*trusted, *lineage))

    def _measure(self, node: CoreState, timed: Sequence[Record], known: Sequence[Record]) -> None:
        """Updates the speeds from the intervals between the `timed` records.

        The times of two different clocks are compared only if no synchronizer has made two merges
        in a row. The `known` records show which invite each contributor has.
        """
        shown = {each.peer: each.invite for r in known for each in r.credentials}
        pairs = [
            (a, b)
            for a, b in pairwise(timed)
            if a.digest == b.parent and a.made_at_ms < b.made_at_ms
        ]
        of_one_clock = [(a, b) for a, b in pairs if a.synchronizer == b.synchronizer]
        rates: defaultdict[str, list[float]] = defaultdict(list)
        for before, after in of_one_clock or pairs:
            tokens: defaultdict[str, int] = defaultdict(int)
            for part in after.contributors:
                tokens[shown.get(part.peer) or node.keyring.invite_of(part.peer)] += part.tokens
            for invite, num in tokens.items():
                rates[invite].append(1000 * num / (after.made_at_ms - before.made_at_ms))
        self.tokens_per_s |= {invite: median_high(each) for invite, each in rates.items()}

    def began_s(self, node: CoreState, first: Record, maker: str) -> float:
        """Returns the earliest time at which the unwitnessed work from `first` on can have begun.

        If its maker has led nearly all merges of that fragment, the time and the speeds are taken
        from the other fragments. That updates the stored speeds as well.
        """
        if (first.fragment, maker) in self.made_at_s and self.tokens_per_s:
            return self.made_at_s[first.fragment, maker]
        for register in node.registers:
            records = register.chain.records if register.chain else []
            last = max((n for n, record in enumerate(records) if record.witnesses), default=-1)
            if (register.index, maker) in self.made_at_s:  # Later merges still show the speeds.
                self._measure(node, [r for r in records[: last + 1] if r.invite != maker], records)
            elif register.index != first.fragment:
                self.observe(node, records[: last + 1], records, maker)
        times_s = (at for (_, invite), at in self.made_at_s.items() if invite == maker)
        earliest_s = min(times_s, default=first.made_at_ms / 1000)
        return self.made_at_s.get((first.fragment, maker), earliest_s)

    def validation_error(
        self,
        head: Record,
        makers: Iterable[str],
        duration_s: float,
        doubts_witnesses: bool,
    ) -> str | None:
        """Returns why the work up to `head` has too many tokens, or None if it does not.

        With `doubts_witnesses`, the witnessed tokens are checked too. They may be as many as all
        known members can train together.
        """
        base = self._base_of(head, head.invite)
        if not base:
            return None
        claimed = _claimed(head, base)
        most = self._tokens_max(base, [*makers, head.invite], duration_s)
        if doubts_witnesses and head.tokens_witnessed > base.tokens_witnessed:
            claimed = head.tokens_total - base.tokens_total
            of_all = sum(self._tokens_max(base, [each], duration_s) for each in self.tokens_per_s)
            most = max(most, of_all)
        if claimed <= most:
            return None
        return f"it claims {claimed:,} tokens in {duration_s:,.0f} s, and its speed allows {most:,}"

    def allowance(self, node: CoreState, chain: Chain) -> int | None:
        """Returns how many tokens our next unwitnessed merge may count, or None for no limit."""
        if is_unbounded(node.config.credential):
            return None
        own = node.keyring.invite_of(node.me)
        records = chain.records
        # Our unwitnessed merges at the end of the chain begin at `records[first]`.
        first = len(records)
        while first and records[first - 1].invite == own and not records[first - 1].witnesses:
            first -= 1
        self.observe(node, records[:first], records, own)
        head = chain.head
        if not head:
            return None
        began_s = self.began_s(node, records[first] if first < len(records) else head, own)
        base = self._base_of(head, own)
        if len(self.bases) < len(node.registers):
            # Another member may have led a first merge that we do not hold, and time us by it.
            base = self.bases.get(head.fragment)
        if not base:
            return None
        most = self._tokens_max(base, [own], max(0.0, node.now + node.clock_offset_s - began_s))
        return max(1, int(OWN_SHARE * most) - _claimed(head, base))

    def _base_of(self, head: Record, maker: str) -> Base | None:
        """Returns the last merge before the unwitnessed work, or None until another has led one."""
        is_timed = any(invite == maker for _, invite in self.made_at_s)
        return self.bases.get(head.fragment) if self.tokens_per_s or is_timed else None

    def _tokens_max(self, base: Base, makers: Iterable[str], duration_s: float) -> int:
        """Returns the most tokens that the fastest of the makers can have trained in this time.

        One merge's tokens are added, for the steps that were already under way.
        """
        # While no speed is known, a guess under no invite's name stands for the fastest member.
        known = self.tokens_per_s or {"": base.tokens / FIRST_PERIOD_S}
        time_s = duration_s + CLOCK_SLACK_S
        unseen_s = (STEPS_RATIO_MAX - 1) * max(0.0, duration_s - UNSEEN_AFTER_S)
        speed = max(known.get(each, max(known.values())) for each in makers)
        possible = speed * (time_s + unseen_s)
        return int(SPEED_HEADROOM * possible) + base.tokens


def is_unbounded(maker: Credential | None) -> bool:
    """Returns whether this maker's tokens count at any speed, and vouch for those before them."""
    return maker is not None and maker.is_owners


def _steps_per_s(step_s: float) -> float:
    return 1 / max(step_s, STEP_MIN_S) if step_s else 0.0


def _claimed(head: Record, base: Base) -> int:
    """Returns the unwitnessed tokens that the lineage has gained from `base` to `head`."""
    witnessed = max(0, head.tokens_witnessed - base.tokens_witnessed)
    return head.tokens_total - base.tokens_total - witnessed
